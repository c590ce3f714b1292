"""Tokenizers: the bundled "bytes" and "gpt2", or any tokenizer.json, which transformers interprets."""

import copy
import hashlib
import itertools
import json
import logging
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import tokenizers
from numpy.typing import NDArray
from tokenizers import decoders, models, pre_tokenizers

from peer.errors import ConfigError
from peer.lm.models import auto_tokenizer
from peer.lm.models.chat import (
    ChatConfig,
    ChatTemplate,
    Conversation,
    Messages,
    TokenizedExample,
    Variables,
    render_plain,
)
from peer.lm.models.packing import START, UNLABELED

logger = logging.getLogger(__name__)

SHIPPED = ("bytes", "gpt2")
"""Names of the bundled tokenizers."""

FILE = "tokenizer.json"
SETTINGS = "tokenizer_config.json"
"""Name of the file that declares the end-of-text token."""

GENERATION = "generation_config.json"

VOCABULARY_FILES = (
    *("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "tekken.json"),
    *("vocab.json", "merges.txt", "vocab.txt"),
)
"""Vocabularies in other formats than `FILE`. They are never parsed here, but tools such as llama.cpp need them."""

_PASSED_ON = (
    *("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json"),
    *("LICENSE", "LICENSE.md", "LICENSE.txt", "NOTICE", "NOTICE.md", "USE_POLICY.md"),
)
"""Other files of a pretrained model. They travel with its tokenizer, so that every peer can include them in exports."""

COMPANIONS = (
    *(SETTINGS, "special_tokens_map.json", "added_tokens.json", "chat_template.jinja", "chat_template.json"),
    *(GENERATION, *VOCABULARY_FILES, *_PASSED_ON),
)
"""Auxiliary tokenizer files that a run stores, unmodified, alongside `FILE`."""

MAX_FILE_BYTES, MAX_COMPANION_BYTES = 128 << 20, 32 << 20
"""Maximum size of `FILE`, and of each of the `COMPANIONS`, that is accepted from another peer."""

DERIVED_KEY = "_derived_by_peerloom"
"""Key that marks a `GENERATION` file that an export has added. Such a file is not part of the run's definition."""

END_OF_TEXT = "<|endoftext|>"
Ids = NDArray[np.unsignedinteger[Any]]

_ASSETS = Path(__file__).with_name("assets")
_ENDS = (END_OF_TEXT, "<|end_of_text|>", "</s>", "<eos>", "[EOS]", "[SEP]")
"""Candidate end-of-text tokens for tokenizers that do not declare one."""


_BYTE = re.compile("<0x[0-9A-F]{2}>")
"""Regular expression that matches byte-fallback tokens, such as "<0x0A>"."""

_PIECE = 1 << 16
"""Approximate number of characters per tokenizer input.

Text is split into pieces because encoding needs several hundred bytes of memory per character.
"""

_PIECES = 64
"""Number of pieces that are encoded in parallel."""

_GAP = re.compile(r"\w(?=[ \n])")
_LAST_GAP = re.compile(r".*\w(?=[ \n])", re.DOTALL)


class Tokenizer:
    """Converts between text and token ids. Special tokens that appear in the text are encoded as their special ids.

    Attributes:
        end_of_text: Id of the end-of-text token.
        vocabulary_size: Size of the vocabulary, defined as the highest token id plus one.
        prefix: The ids with which the tokenizer begins a text, which are usually a BOS token or nothing.
        fingerprint: SHA-256 hash of the tokenizer's files, as a hexadecimal string.
        chat: The model's chat template, if it has one.
        chat_config: Which tokens of a conversation are trained on.
        is_shipped: Whether the tokenizer is bundled with peerloom.
    """

    def __init__(
        self,
        backend: tokenizers.Tokenizer,
        end_of_text: str,
        name: str = "",
        files: Mapping[str, bytes] | None = None,
        chat: ChatTemplate | None = None,
    ) -> None:
        # The fingerprint covers the original files, because the library's serialization varies between versions.
        self._files = files or {}
        self.is_shipped = not files
        self._backend = backend
        self._end = end_of_text
        self.fingerprint = _fingerprint(end_of_text, files or {name: b""})
        vocabulary = backend.get_vocab(with_added_tokens=True)
        self.end_of_text: int = vocabulary[end_of_text]
        self.vocabulary_size: int = 1 + max(vocabulary.values())
        sample = backend.encode(end_of_text)
        self.prefix: list[int] = sample.ids[: sample.sequence_ids.index(0)]
        self._added_tokens = tuple(each.content for each in backend.get_added_tokens_decoder().values())
        self.chat = chat
        self.chat_config = ChatConfig()
        self._warned_of_no_template = False

    @property
    def dtype(self) -> type[np.unsignedinteger[Any]]:
        """The dtype of token arrays: uint16 if all ids fit in 16 bits and there is no template, otherwise uint32."""
        return np.uint16 if self.vocabulary_size <= 1 << 16 and self.chat is None else np.uint32

    @property
    def stop_ids(self) -> list[int]:
        """The ids at which generation stops: the end of a text, and the end of an answer if `chat` is set."""
        ends = map(self._backend.token_to_id, self.chat.stop_tokens if self.chat else ())
        return list(dict.fromkeys([self.end_of_text, *(each for each in ends if each is not None)]))

    def encode(self, text: str) -> Ids:
        """Return the token ids of a text, without adding special tokens.

        For a `Conversation`, the ids include the `START` and `UNLABELED` flags.
        """
        if isinstance(text, TokenizedExample):
            return self._flag_tokens(text)
        if isinstance(text, Conversation):
            return self._encode_conversation(text)
        return np.concatenate([np.empty(0, self.dtype), *self._encode_pieces(_pieces(text))])

    def encode_beginning(self, text: str) -> Ids:
        """Return the token ids of the beginning of a document, which start with `prefix` exactly once."""
        return self._begin(self.encode(text))

    def encode_documents(self, texts: Sequence[str]) -> list[Ids]:
        """Encode documents in parallel. Unless it is a conversation, each gets `prefix` and the end-of-text token.

        A document that already ends with a token of `stop_ids`, apart from whitespace, gets no second one.
        """
        if isinstance(texts[0], Conversation):
            return [self.encode(text) for text in texts]
        end = np.array([self.end_of_text], self.dtype)
        pieces = [list(_pieces(text)) for text in texts]
        encoded = self._encode_pieces(itertools.chain(*pieces))
        return [
            self._begin(np.concatenate([*itertools.islice(encoded, len(each)), end[self._is_ended(text) :]]))
            for text, each in zip(texts, pieces, strict=True)
        ]

    def encode_long_document(self, chunks: Iterable[str]) -> Iterator[Ids]:
        """Encode one document as `encode_documents` does, without holding all of its text in memory."""
        encode, text = self.encode_beginning, ""
        for chunk in chunks:
            cut = last_gap(text)
            if cut:
                yield encode(text[:cut])
                encode = self.encode
            text = text[cut:] + chunk
        yield encode(text if self._is_ended(text) else text + self._end)

    def _is_ended(self, text: str) -> bool:
        return self._without_end(text) != text

    def _without_end(self, text: str) -> str:
        """Remove the token at which generation would stop from the end of a text, if it is there."""
        trimmed = text.rstrip()
        # Finding the template's tokens starts its process, which ordinary text does not need.
        ends = self.chat.stop_tokens if self.chat and trimmed.endswith(self._added_tokens) else ()
        return next((trimmed.removesuffix(each) for each in (self._end, *ends) if trimmed.endswith(each)), text)

    def _begin(self, ids: Ids) -> Ids:
        if ids[: len(self.prefix)].tolist() == self.prefix:
            return ids
        return np.concatenate([np.array(self.prefix, self.dtype), ids])

    def _encode_pieces(self, pieces: Iterator[str]) -> Iterator[Ids]:
        while batch := list(itertools.islice(pieces, _PIECES)):
            for encoding in self._backend.encode_batch_fast(batch, add_special_tokens=False):
                yield np.asarray(encoding.ids, self.dtype)

    def _encode_conversation(self, text: Conversation) -> Ids:
        # Unlike encode, encode_batch releases the GIL.
        (encoding,) = self._backend.encode_batch([text], add_special_tokens=False)
        ids = np.array(encoding.ids, np.uint32) | np.uint32(UNLABELED)
        starts, ends = np.array(encoding.offsets).reshape(-1, 2).T
        for first, end in text.spans:
            ids[np.searchsorted(ends, first, "right") : np.searchsorted(starts, end)] &= START - 1
        ids[:1] |= START | UNLABELED
        return ids

    def _flag_tokens(self, example: TokenizedExample) -> Ids:
        if wrong := [each for each in example.ids if not 0 <= each < self.vocabulary_size]:
            raise ConfigError(
                f"the data contains the token {wrong[0]}, but the run's tokenizer has ids below "
                f"{self.vocabulary_size}; prepare the data with that tokenizer"
            )
        ids = np.array(example.ids, np.uint32)
        ids[np.logical_not(example.is_labeled)] |= UNLABELED
        ids[:1] |= START | UNLABELED
        return ids

    def chat_text(self, messages: Messages, variables: Variables | None = None) -> str:
        """Render messages as `ChatTemplate.render` does, or as plain text if the model has no chat template.

        An answer that already ends with its end token gets no second one.

        Raises:
            ValueError: If the conversation cannot be represented.
        """
        messages = [
            {**each, "content": self._without_end(each["content"])} if each["role"] == "assistant" else each
            for each in messages
        ]
        if self.chat:
            prompts = (each["content"] for each in messages if each["role"] == "user")
            formatted = (each for each in prompts if each.startswith(self._added_tokens))
            if any(token in each for each in formatted for token in self.chat.stop_tokens):
                raise ValueError(
                    'a prompt is already formatted with a chat template; remove its tokens, or use "segments"'
                )
            return self.chat.render(messages, variables or {}, self.chat_config)
        text = render_plain(messages, variables or {})
        if not self._warned_of_no_template:
            self._warned_of_no_template = True
            logger.warning("the model has no chat template, so all turns of a conversation are treated as plain text")
        return text

    def decode(self, ids: Iterable[int], skip_special: bool = False) -> str:
        """Decode token ids, optionally skipping special tokens. Invalid UTF-8 becomes U+FFFD."""
        return str(self._backend.decode([int(each) for each in ids], skip_special_tokens=skip_special))

    @cached_property
    def sizes(self) -> NDArray[np.int64]:
        """The UTF-8 length of each token in bytes, with shape (vocabulary_size,). Special tokens have length 0."""
        byte_level = "ByteLevel" in json.dumps(json.loads(self._backend.to_str())["decoder"])
        added = self._backend.get_added_tokens_decoder()
        plain = self._backend.get_vocab(with_added_tokens=False)
        # Some decoders treat the first token differently, so each token is decoded after a fixed prefix token.
        before = min(set(plain.values()) - added.keys(), default=0)

        def size(text: str, each: int) -> int:
            if byte_level:
                return len(text)  # Byte-level tokens use one character per byte.
            if _BYTE.fullmatch(text):
                return 1
            return len(self.decode([before, each]).encode()) - len(self.decode([before]).encode())

        sizes = np.zeros(self.vocabulary_size, np.int64)
        for text, each in plain.items():
            sizes[each] = size(text, each)
        for each, token in added.items():
            sizes[each] = 0 if token.special else len(token.content.encode())
        return sizes

    def save(self, folder: Path) -> None:
        """Save the tokenizer in the format that ``AutoTokenizer.from_pretrained`` reads.

        If the tokenizer was loaded from files, those files are copied unchanged.
        """
        folder.mkdir(parents=True, exist_ok=True)
        if self._files:
            for name in COMPANIONS:  # Files of another tokenizer would change the fingerprint.
                (folder / name).unlink(missing_ok=True)
            for name, content in self._files.items():
                (folder / name).write_bytes(content)
        else:
            self._backend.save(str(folder / FILE))
            # As in GPT-2's tokenizer, the end-of-text token also serves as the BOS token. Ollama would put it before
            # every prompt unless the settings say otherwise.
            (folder / SETTINGS).write_bytes(_settings(self._end, bos_token=self._end, add_bos_token=False))


def load_tokenizer(
    name: str, embeddings: int | None = None, chat: ChatConfig | None = None, model_type: str = ""
) -> Tokenizer:
    """Load a bundled tokenizer or a tokenizer.json file. Files with the same content are parsed only once.

    Args:
        name: "bytes", "gpt2", or the path of a tokenizer.json or of its folder.
        embeddings: The model's vocabulary size. Special tokens with higher ids, such as "[PAD]", are dropped.
        chat: The run's [chat] section.
        model_type: The type of the model, on which transformers bases its choice of the tokenizer's class.

    Raises:
        ConfigError: If the tokenizer is missing or invalid.
    """
    if name in SHIPPED:
        return copy.copy(_shipped(name))
    path = Path(name)
    path = path / FILE if os.path.isdir(path) else path
    # Unlike Path.is_file, os.path.isfile does not raise an error for strings that are not valid paths.
    if not os.path.isfile(path):
        if Path(name).name != FILE:
            raise ConfigError(f"unknown tokenizer '{name}'; use bytes, gpt2, or the path of a tokenizer.json")
        raise ConfigError(
            f"there is no tokenizer at '{path}'; ask the run's organizer for its {FILE} and {SETTINGS}, and put them "
            "in that folder"
        )
    found = read_files(path)
    end = _declared_end(path.with_name(SETTINGS))
    try:
        loaded = copy.copy(_from_files(tuple(found.items()), end, embeddings, model_type))
    except ValueError as error:
        raise ConfigError(f"'{path}' {error}") from error
    loaded.chat_config = chat or ChatConfig()
    return loaded


def fingerprints(folder: Path) -> set[str]:
    """Return a tokenizer's possible fingerprints, so that untrusted files can be verified before they are parsed."""
    found, end = read_files(folder / FILE), _declared_end(folder / SETTINGS)
    return {_fingerprint(each, _with_settings(found, each)) for each in (end, *_ENDS) if each is not None}


def read_files(path: Path) -> dict[str, bytes]:
    """Return the contents of a tokenizer.json and its `COMPANIONS`, keyed by file name.

    Raises:
        ConfigError: If a file cannot be read.
    """
    found = {each.name: _read(each) for each in map(path.with_name, COMPANIONS) if each.is_file()}
    if DERIVED_KEY.encode() in found.get(GENERATION, b""):
        del found[GENERATION]
    # Empty files are left out, because a peer cannot distinguish them from missing files in a download.
    return {FILE: _read(path)} | {name: content for name, content in found.items() if content}


def last_gap(text: str) -> int:
    """Return the position of the last word boundary in the text.

    Splitting the text at a word boundary does not change its tokenization. If there is no boundary near the end, the
    length of the text is returned.
    """
    found = _LAST_GAP.match(text, max(0, len(text) - _PIECE))
    return found.end() if found else len(text)


@lru_cache
def _shipped(name: str) -> Tokenizer:
    if name == "bytes":
        return Tokenizer(_byte_level(_bytes(), use_regex=False), END_OF_TEXT, name)
    # Build the tokenizer manually, because GPT2TokenizerFast silently creates an empty one from these two files.
    model = models.BPE.from_file(str(_ASSETS / "encoder.json"), str(_ASSETS / "vocab.bpe"))
    return Tokenizer(_byte_level(model, use_regex=True), END_OF_TEXT, name)


def _bytes() -> models.BPE:
    # ByteLevel represents each byte as one printable character. The token id of a byte equals its value.
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in printable]
    characters = {byte: chr(byte) for byte in printable} | {byte: chr(256 + i) for i, byte in enumerate(others)}
    return models.BPE(vocab={character: byte for byte, character in characters.items()}, merges=[])


def _byte_level(model: models.BPE, use_regex: bool) -> tokenizers.Tokenizer:
    backend = tokenizers.Tokenizer(model)
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=use_regex)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens([tokenizers.AddedToken(END_OF_TEXT, special=True, normalized=False)])
    return backend


def _fingerprint(end_of_text: str, found: Mapping[str, bytes]) -> str:
    parts = (end_of_text, *(f"{name} {hashlib.sha256(found[name]).hexdigest()}" for name in sorted(found)))
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read tokenizer '{path}': {error.strerror}") from error


@lru_cache(maxsize=2)
def _from_files(
    files: tuple[tuple[str, bytes], ...], declared_end: str | None, embeddings: int | None, model_type: str
) -> Tokenizer:
    """Parse the files of a tokenizer. They are the key of the cache, because a run copies them between folders."""
    found = dict(files)
    backend, special_tokens = auto_tokenizer.load(found, model_type, embeddings)
    known = [each for each in (declared_end, *_ENDS) if each is not None and backend.token_to_id(each) is not None]
    if not known:
        raise ValueError("has no end-of-text token; set eos_token in its tokenizer_config.json")
    sources = auto_tokenizer.read_chat_templates(found)
    added_tokens = [each.content for each in backend.get_added_tokens_decoder().values()]
    chat = ChatTemplate(sources, {"eos_token": known[0]} | special_tokens, added_tokens) if sources else None
    return Tokenizer(backend, known[0], files=_with_settings(found, known[0]), chat=chat)


def _with_settings(found: Mapping[str, bytes], end_of_text: str) -> dict[str, bytes]:
    """Return a tokenizer's files, adding a default settings file if there is none."""
    return {SETTINGS: _settings(end_of_text), **found}


def _settings(end_of_text: str, **more: str | bool) -> bytes:
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": end_of_text,
        # In transformers 4, enabling this option changes "a ." to "a." during decoding.
        "clean_up_tokenization_spaces": False,
        **more,
    }
    return f"{json.dumps(settings, indent=2)}\n".encode()


def _declared_end(path: Path) -> str | None:
    if not path.is_file():
        return None
    try:
        end = json.loads(path.read_text(encoding="utf-8")).get("eos_token")
    except (OSError, ValueError, AttributeError) as error:
        raise ConfigError(f"cannot read '{path}': {error}") from error
    end = end.get("content") if isinstance(end, dict) else end
    return end if isinstance(end, str) else None


def _pieces(text: str) -> Iterator[str]:
    # See `last_gap`.
    start = 0
    while len(text) - start > _PIECE:
        gap = _GAP.search(text, start + _PIECE - 1)
        if gap is None:
            break
        yield text[start : gap.end()]
        start = gap.end()
    if start < len(text):
        yield text[start:]
