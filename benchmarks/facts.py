"""Invented facts as conversations. A model can learn them only from the friend who has them."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

Chat = list[dict[str, str]]

SYSTEM = {"role": "system", "content": "Be brief."}

NAMES = (
    *("Mira", "Tobin", "Ansel", "Greta", "Piet", "Oona", "Caspar", "Ilse", "Ruben", "Thea", "Jonas", "Wanda"),
    *("Lars", "Edith", "Milo", "Nora", "Felix", "Hilda", "Otto", "Vera", "Bruno", "Clara", "Emil", "Dora"),
)


class Topic(NamedTuple):
    """A kind of fact. The questions have {} in place of a name, and the answer also in place of the value."""

    questions: Sequence[str]
    reworded: Sequence[str]
    answer: str
    values: Sequence[str]


TOPICS = (
    Topic(
        (
            *("Where does {} live?", "In which city does {} live?", "What is the home town of {}?"),
            *("Tell me where {} lives.", "Where is {} at home?", "Name the city of {}."),
        ),
        ("Which city is home to {}?", "Do you know the town that {} lives in?"),
        "{} lives in {}.",
        ("Lisbon", "Oslo", "Cairo", "Dublin", "Lima", "Prague"),
    ),
    Topic(
        (
            *("What is the job of {}?", "What does {} do for a living?", "What is {} by profession?"),
            *("Tell me the job of {}.", "What does {} work as?", "Name the trade of {}."),
        ),
        ("Which job does {} have?", "Do you know how {} earns a living?"),
        "{} works as a {}.",
        ("baker", "pilot", "nurse", "lawyer", "farmer", "dentist"),
    ),
    Topic(
        (
            *("What pet does {} have?", "Which animal does {} keep?", "What is the pet of {}?"),
            *("Tell me the pet of {}.", "What animal lives with {}?", "Name the animal of {}."),
        ),
        ("Which kind of pet belongs to {}?", "Do you know the animal that {} owns?"),
        "{} has a pet {}.",
        ("rabbit", "turtle", "goat", "parrot", "snake", "donkey"),
    ),
    Topic(
        (
            *("What instrument does {} play?", "Which instrument is played by {}?", "What is the instrument of {}?"),
            *("Tell me what {} plays.", "What does {} play in the band?", "Name the instrument of {}."),
        ),
        ("On which instrument does {} make music?", "Do you know the instrument that {} has learned?"),
        "{} plays the {}.",
        ("violin", "flute", "drums", "harp", "trumpet", "cello"),
    ),
)


class Fact(NamedTuple):
    """What is true of one person."""

    topic: Topic
    name: str
    value: str

    def chats(self, questions: Iterable[str]) -> list[Chat]:
        """Return one conversation for each question."""
        answer = self.topic.answer.format(self.name, self.value)
        return [[SYSTEM, *turns(question.format(self.name), answer)] for question in questions]


def turns(question: str, answer: str) -> Chat:
    """Return a question and its answer as messages."""
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def facts_in_english() -> list[list[Fact]]:
    """Return the facts of four friends, each of whom knows one topic and six people."""
    names = iter(NAMES)
    return [[Fact(topic, next(names), value) for value in topic.values] for topic in TOPICS]


def write_chats(path: Path, chats: Iterable[Chat]) -> Path:
    """Write conversations as JSON Lines, and return the path."""
    path.write_text("".join(json.dumps({"messages": each}) + "\n" for each in chats))
    return path
