from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Message(_message.Message):
    __slots__ = ("offer", "answer", "frame", "ack", "commit", "done", "abort", "inquiry", "outcome", "state_request", "state_header", "block_request", "block_header", "fragment", "summary_request", "summary", "run_request", "amendment_request", "amendment_update", "report_request", "report", "run_offer", "ticket", "sent_s", "echo", "wants_echo")
    OFFER_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    FRAME_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    ABORT_FIELD_NUMBER: _ClassVar[int]
    INQUIRY_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    STATE_REQUEST_FIELD_NUMBER: _ClassVar[int]
    STATE_HEADER_FIELD_NUMBER: _ClassVar[int]
    BLOCK_REQUEST_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HEADER_FIELD_NUMBER: _ClassVar[int]
    FRAGMENT_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_REQUEST_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    RUN_REQUEST_FIELD_NUMBER: _ClassVar[int]
    AMENDMENT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    AMENDMENT_UPDATE_FIELD_NUMBER: _ClassVar[int]
    REPORT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    RUN_OFFER_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    SENT_S_FIELD_NUMBER: _ClassVar[int]
    ECHO_FIELD_NUMBER: _ClassVar[int]
    WANTS_ECHO_FIELD_NUMBER: _ClassVar[int]
    offer: Offer
    answer: Answer
    frame: Frame
    ack: Ack
    commit: Commit
    done: Done
    abort: Abort
    inquiry: Inquiry
    outcome: Outcome
    state_request: StateRequest
    state_header: StateHeader
    block_request: BlockRequest
    block_header: BlockHeader
    fragment: Fragment
    summary_request: SummaryRequest
    summary: Summary
    run_request: RunRequest
    amendment_request: AmendmentRequest
    amendment_update: AmendmentUpdate
    report_request: ReportRequest
    report: Report
    run_offer: RunOffer
    ticket: bytes
    sent_s: float
    echo: Echo
    wants_echo: bool
    def __init__(self, offer: _Optional[_Union[Offer, _Mapping]] = ..., answer: _Optional[_Union[Answer, _Mapping]] = ..., frame: _Optional[_Union[Frame, _Mapping]] = ..., ack: _Optional[_Union[Ack, _Mapping]] = ..., commit: _Optional[_Union[Commit, _Mapping]] = ..., done: _Optional[_Union[Done, _Mapping]] = ..., abort: _Optional[_Union[Abort, _Mapping]] = ..., inquiry: _Optional[_Union[Inquiry, _Mapping]] = ..., outcome: _Optional[_Union[Outcome, _Mapping]] = ..., state_request: _Optional[_Union[StateRequest, _Mapping]] = ..., state_header: _Optional[_Union[StateHeader, _Mapping]] = ..., block_request: _Optional[_Union[BlockRequest, _Mapping]] = ..., block_header: _Optional[_Union[BlockHeader, _Mapping]] = ..., fragment: _Optional[_Union[Fragment, _Mapping]] = ..., summary_request: _Optional[_Union[SummaryRequest, _Mapping]] = ..., summary: _Optional[_Union[Summary, _Mapping]] = ..., run_request: _Optional[_Union[RunRequest, _Mapping]] = ..., amendment_request: _Optional[_Union[AmendmentRequest, _Mapping]] = ..., amendment_update: _Optional[_Union[AmendmentUpdate, _Mapping]] = ..., report_request: _Optional[_Union[ReportRequest, _Mapping]] = ..., report: _Optional[_Union[Report, _Mapping]] = ..., run_offer: _Optional[_Union[RunOffer, _Mapping]] = ..., ticket: _Optional[bytes] = ..., sent_s: _Optional[float] = ..., echo: _Optional[_Union[Echo, _Mapping]] = ..., wants_echo: _Optional[bool] = ...) -> None: ...

class Echo(_message.Message):
    __slots__ = ("sent_s", "received_s", "size_bytes", "lag_s", "frame_bytes", "late_s")
    SENT_S_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_S_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_S_FIELD_NUMBER: _ClassVar[int]
    FRAME_BYTES_FIELD_NUMBER: _ClassVar[int]
    LATE_S_FIELD_NUMBER: _ClassVar[int]
    sent_s: float
    received_s: float
    size_bytes: int
    lag_s: float
    frame_bytes: int
    late_s: float
    def __init__(self, sent_s: _Optional[float] = ..., received_s: _Optional[float] = ..., size_bytes: _Optional[int] = ..., lag_s: _Optional[float] = ..., frame_bytes: _Optional[int] = ..., late_s: _Optional[float] = ...) -> None: ...

class Offer(_message.Message):
    __slots__ = ("protocol", "run_id", "exchange_id", "compute_ms", "slices", "max_slices", "projections", "allowance_bits_per_s", "summary", "batches", "mixing", "one_bit", "lag_s", "diverted")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    EXCHANGE_ID_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_MS_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    MAX_SLICES_FIELD_NUMBER: _ClassVar[int]
    PROJECTIONS_FIELD_NUMBER: _ClassVar[int]
    ALLOWANCE_BITS_PER_S_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    MIXING_FIELD_NUMBER: _ClassVar[int]
    ONE_BIT_FIELD_NUMBER: _ClassVar[int]
    LAG_S_FIELD_NUMBER: _ClassVar[int]
    DIVERTED_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    exchange_id: bytes
    compute_ms: int
    slices: _containers.RepeatedScalarFieldContainer[int]
    max_slices: int
    projections: _containers.RepeatedScalarFieldContainer[int]
    allowance_bits_per_s: float
    summary: Summary
    batches: int
    mixing: Mixing
    one_bit: bool
    lag_s: float
    diverted: float
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., exchange_id: _Optional[bytes] = ..., compute_ms: _Optional[int] = ..., slices: _Optional[_Iterable[int]] = ..., max_slices: _Optional[int] = ..., projections: _Optional[_Iterable[int]] = ..., allowance_bits_per_s: _Optional[float] = ..., summary: _Optional[_Union[Summary, _Mapping]] = ..., batches: _Optional[int] = ..., mixing: _Optional[_Union[Mixing, _Mapping]] = ..., one_bit: _Optional[bool] = ..., lag_s: _Optional[float] = ..., diverted: _Optional[float] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("reason", "detail", "round", "compute_ms", "retry_after_ms", "records", "work_weight", "slices", "projections", "swapped", "one_bit", "counter", "batches", "mixing")
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_MS_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    WORK_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    PROJECTIONS_FIELD_NUMBER: _ClassVar[int]
    SWAPPED_FIELD_NUMBER: _ClassVar[int]
    ONE_BIT_FIELD_NUMBER: _ClassVar[int]
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    MIXING_FIELD_NUMBER: _ClassVar[int]
    reason: str
    detail: str
    round: int
    compute_ms: int
    retry_after_ms: int
    records: _containers.RepeatedScalarFieldContainer[bytes]
    work_weight: float
    slices: _containers.RepeatedScalarFieldContainer[int]
    projections: _containers.RepeatedScalarFieldContainer[int]
    swapped: bool
    one_bit: bool
    counter: WorkCounter
    batches: int
    mixing: Mixing
    def __init__(self, reason: _Optional[str] = ..., detail: _Optional[str] = ..., round: _Optional[int] = ..., compute_ms: _Optional[int] = ..., retry_after_ms: _Optional[int] = ..., records: _Optional[_Iterable[bytes]] = ..., work_weight: _Optional[float] = ..., slices: _Optional[_Iterable[int]] = ..., projections: _Optional[_Iterable[int]] = ..., swapped: _Optional[bool] = ..., one_bit: _Optional[bool] = ..., counter: _Optional[_Union[WorkCounter, _Mapping]] = ..., batches: _Optional[int] = ..., mixing: _Optional[_Union[Mixing, _Mapping]] = ...) -> None: ...

class Mixing(_message.Message):
    __slots__ = ("sweep_s", "others_per_s")
    SWEEP_S_FIELD_NUMBER: _ClassVar[int]
    OTHERS_PER_S_FIELD_NUMBER: _ClassVar[int]
    sweep_s: float
    others_per_s: float
    def __init__(self, sweep_s: _Optional[float] = ..., others_per_s: _Optional[float] = ...) -> None: ...

class WorkCounter(_message.Message):
    __slots__ = ("keys", "differences")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[int]
    differences: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, keys: _Optional[_Iterable[int]] = ..., differences: _Optional[_Iterable[int]] = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("payload",)
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    def __init__(self, payload: _Optional[bytes] = ...) -> None: ...

class Ack(_message.Message):
    __slots__ = ("received_bytes",)
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    received_bytes: int
    def __init__(self, received_bytes: _Optional[int] = ...) -> None: ...

class Commit(_message.Message):
    __slots__ = ("counter",)
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    counter: WorkCounter
    def __init__(self, counter: _Optional[_Union[WorkCounter, _Mapping]] = ...) -> None: ...

class Done(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Abort(_message.Message):
    __slots__ = ("reason", "detail")
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    reason: str
    detail: str
    def __init__(self, reason: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class Inquiry(_message.Message):
    __slots__ = ("exchange_id",)
    EXCHANGE_ID_FIELD_NUMBER: _ClassVar[int]
    exchange_id: bytes
    def __init__(self, exchange_id: _Optional[bytes] = ...) -> None: ...

class Outcome(_message.Message):
    __slots__ = ("result",)
    class Result(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNKNOWN: _ClassVar[Outcome.Result]
        APPLIED: _ClassVar[Outcome.Result]
        NOT_APPLIED: _ClassVar[Outcome.Result]
    UNKNOWN: Outcome.Result
    APPLIED: Outcome.Result
    NOT_APPLIED: Outcome.Result
    RESULT_FIELD_NUMBER: _ClassVar[int]
    result: Outcome.Result
    def __init__(self, result: _Optional[_Union[Outcome.Result, str]] = ...) -> None: ...

class Summary(_message.Message):
    __slots__ = ("round", "generation", "untrained", "dataset", "loss", "loss_round", "tokens", "recent_tokens", "init_hash", "work_weight", "stage", "fingerprint", "rejected")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    UNTRAINED_FIELD_NUMBER: _ClassVar[int]
    DATASET_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    LOSS_ROUND_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    RECENT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    INIT_HASH_FIELD_NUMBER: _ClassVar[int]
    WORK_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    round: int
    generation: int
    untrained: bool
    dataset: str
    loss: float
    loss_round: int
    tokens: int
    recent_tokens: int
    init_hash: str
    work_weight: float
    stage: int
    fingerprint: Fingerprint
    rejected: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, round: _Optional[int] = ..., generation: _Optional[int] = ..., untrained: _Optional[bool] = ..., dataset: _Optional[str] = ..., loss: _Optional[float] = ..., loss_round: _Optional[int] = ..., tokens: _Optional[int] = ..., recent_tokens: _Optional[int] = ..., init_hash: _Optional[str] = ..., work_weight: _Optional[float] = ..., stage: _Optional[int] = ..., fingerprint: _Optional[_Union[Fingerprint, _Mapping]] = ..., rejected: _Optional[_Iterable[str]] = ...) -> None: ...

class Fingerprint(_message.Message):
    __slots__ = ("weights", "frozen", "statistics")
    WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    STATISTICS_FIELD_NUMBER: _ClassVar[int]
    weights: _containers.RepeatedScalarFieldContainer[float]
    frozen: _containers.RepeatedScalarFieldContainer[float]
    statistics: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, weights: _Optional[_Iterable[float]] = ..., frozen: _Optional[_Iterable[float]] = ..., statistics: _Optional[_Iterable[float]] = ...) -> None: ...

class SummaryRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StateRequest(_message.Message):
    __slots__ = ("protocol", "run_id", "exact", "skip_frozen", "snapshot_id")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    EXACT_FIELD_NUMBER: _ClassVar[int]
    SKIP_FROZEN_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_ID_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    exact: bool
    skip_frozen: bool
    snapshot_id: int
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ..., exact: _Optional[bool] = ..., skip_frozen: _Optional[bool] = ..., snapshot_id: _Optional[int] = ...) -> None: ...

class StateHeader(_message.Message):
    __slots__ = ("round", "init_hash", "tensors", "tokens", "snapshot_id", "generation", "origin", "unshared", "counter")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    INIT_HASH_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_ID_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    UNSHARED_FIELD_NUMBER: _ClassVar[int]
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    round: int
    init_hash: str
    tensors: _containers.RepeatedCompositeFieldContainer[TensorEntry]
    tokens: int
    snapshot_id: int
    generation: int
    origin: _containers.RepeatedScalarFieldContainer[float]
    unshared: _containers.RepeatedCompositeFieldContainer[TensorEntry]
    counter: WorkCounter
    def __init__(self, round: _Optional[int] = ..., init_hash: _Optional[str] = ..., tensors: _Optional[_Iterable[_Union[TensorEntry, _Mapping]]] = ..., tokens: _Optional[int] = ..., snapshot_id: _Optional[int] = ..., generation: _Optional[int] = ..., origin: _Optional[_Iterable[float]] = ..., unshared: _Optional[_Iterable[_Union[TensorEntry, _Mapping]]] = ..., counter: _Optional[_Union[WorkCounter, _Mapping]] = ...) -> None: ...

class TensorEntry(_message.Message):
    __slots__ = ("name", "shape", "signs")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    SIGNS_FIELD_NUMBER: _ClassVar[int]
    name: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    signs: int
    def __init__(self, name: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ..., signs: _Optional[int] = ...) -> None: ...

class BlockRequest(_message.Message):
    __slots__ = ("index",)
    INDEX_FIELD_NUMBER: _ClassVar[int]
    index: int
    def __init__(self, index: _Optional[int] = ...) -> None: ...

class BlockHeader(_message.Message):
    __slots__ = ("round", "counter")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    round: int
    counter: WorkCounter
    def __init__(self, round: _Optional[int] = ..., counter: _Optional[_Union[WorkCounter, _Mapping]] = ...) -> None: ...

class Fragment(_message.Message):
    __slots__ = ("payload",)
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    def __init__(self, payload: _Optional[bytes] = ...) -> None: ...

class RunRequest(_message.Message):
    __slots__ = ("run_id", "file", "protocol", "offset")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    run_id: str
    file: str
    protocol: int
    offset: int
    def __init__(self, run_id: _Optional[str] = ..., file: _Optional[str] = ..., protocol: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class RunOffer(_message.Message):
    __slots__ = ("protocol", "run_id")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ...) -> None: ...

class ReportRequest(_message.Message):
    __slots__ = ("protocol", "run_id")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run_id: str
    def __init__(self, protocol: _Optional[int] = ..., run_id: _Optional[str] = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("content",)
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    def __init__(self, content: _Optional[bytes] = ...) -> None: ...

class AmendmentRequest(_message.Message):
    __slots__ = ("run_id", "version")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    run_id: str
    version: int
    def __init__(self, run_id: _Optional[str] = ..., version: _Optional[int] = ...) -> None: ...

class AmendmentUpdate(_message.Message):
    __slots__ = ("version", "peers", "signature", "terms")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    version: int
    peers: bytes
    signature: bytes
    terms: bytes
    def __init__(self, version: _Optional[int] = ..., peers: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., terms: _Optional[bytes] = ...) -> None: ...

class DialBackRequest(_message.Message):
    __slots__ = ("port",)
    PORT_FIELD_NUMBER: _ClassVar[int]
    port: int
    def __init__(self, port: _Optional[int] = ...) -> None: ...

class DialBackResponse(_message.Message):
    __slots__ = ("seen", "reachable", "detail")
    SEEN_FIELD_NUMBER: _ClassVar[int]
    REACHABLE_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    seen: str
    reachable: bool
    detail: str
    def __init__(self, seen: _Optional[str] = ..., reachable: _Optional[bool] = ..., detail: _Optional[str] = ...) -> None: ...

class RegisterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Invitation(_message.Message):
    __slots__ = ("peer_id", "token", "address")
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    peer_id: str
    token: bytes
    address: str
    def __init__(self, peer_id: _Optional[str] = ..., token: _Optional[bytes] = ..., address: _Optional[str] = ...) -> None: ...

class InviteResponse(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class Packet(_message.Message):
    __slots__ = ("token", "seen", "payload", "refusal", "skip_punch", "target", "is_forwarded")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    SKIP_PUNCH_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    IS_FORWARDED_FIELD_NUMBER: _ClassVar[int]
    token: bytes
    seen: str
    payload: bytes
    refusal: str
    skip_punch: bool
    target: bytes
    is_forwarded: bool
    def __init__(self, token: _Optional[bytes] = ..., seen: _Optional[str] = ..., payload: _Optional[bytes] = ..., refusal: _Optional[str] = ..., skip_punch: _Optional[bool] = ..., target: _Optional[bytes] = ..., is_forwarded: _Optional[bool] = ...) -> None: ...

class Record(_message.Message):
    __slots__ = ("envelope", "protocol", "release", "run_id", "peer_id", "addresses", "round", "shard", "expires_s", "node", "swarm_size", "ticket", "summary", "loss", "tokens_per_s", "up_bits_per_s", "step_work", "sweep_s", "partners", "work", "is_overloaded", "alarms", "has_own_data")
    ENVELOPE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    SWARM_SIZE_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_PER_S_FIELD_NUMBER: _ClassVar[int]
    UP_BITS_PER_S_FIELD_NUMBER: _ClassVar[int]
    STEP_WORK_FIELD_NUMBER: _ClassVar[int]
    SWEEP_S_FIELD_NUMBER: _ClassVar[int]
    PARTNERS_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    IS_OVERLOADED_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    HAS_OWN_DATA_FIELD_NUMBER: _ClassVar[int]
    envelope: int
    protocol: int
    release: str
    run_id: str
    peer_id: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    round: int
    shard: int
    expires_s: float
    node: str
    swarm_size: float
    ticket: bytes
    summary: Summary
    loss: float
    tokens_per_s: float
    up_bits_per_s: float
    step_work: float
    sweep_s: float
    partners: _containers.RepeatedScalarFieldContainer[str]
    work: int
    is_overloaded: bool
    alarms: int
    has_own_data: bool
    def __init__(self, envelope: _Optional[int] = ..., protocol: _Optional[int] = ..., release: _Optional[str] = ..., run_id: _Optional[str] = ..., peer_id: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ..., round: _Optional[int] = ..., shard: _Optional[int] = ..., expires_s: _Optional[float] = ..., node: _Optional[str] = ..., swarm_size: _Optional[float] = ..., ticket: _Optional[bytes] = ..., summary: _Optional[_Union[Summary, _Mapping]] = ..., loss: _Optional[float] = ..., tokens_per_s: _Optional[float] = ..., up_bits_per_s: _Optional[float] = ..., step_work: _Optional[float] = ..., sweep_s: _Optional[float] = ..., partners: _Optional[_Iterable[str]] = ..., work: _Optional[int] = ..., is_overloaded: _Optional[bool] = ..., alarms: _Optional[int] = ..., has_own_data: _Optional[bool] = ...) -> None: ...

class SignedRecord(_message.Message):
    __slots__ = ("record", "public_key", "signature")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    PUBLIC_KEY_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    record: bytes
    public_key: bytes
    signature: bytes
    def __init__(self, record: _Optional[bytes] = ..., public_key: _Optional[bytes] = ..., signature: _Optional[bytes] = ...) -> None: ...

class DhtRequest(_message.Message):
    __slots__ = ("method", "payload", "addresses")
    METHOD_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    method: str
    payload: bytes
    addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, method: _Optional[str] = ..., payload: _Optional[bytes] = ..., addresses: _Optional[_Iterable[str]] = ...) -> None: ...

class DhtResponse(_message.Message):
    __slots__ = ("payload", "addresses")
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    addresses: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, payload: _Optional[bytes] = ..., addresses: _Optional[_Iterable[str]] = ...) -> None: ...

class CheckInRequest(_message.Message):
    __slots__ = ("record", "run_id")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    record: bytes
    run_id: str
    def __init__(self, record: _Optional[bytes] = ..., run_id: _Optional[str] = ...) -> None: ...

class CheckInResponse(_message.Message):
    __slots__ = ("time_s", "records")
    TIME_S_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    time_s: float
    records: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, time_s: _Optional[float] = ..., records: _Optional[_Iterable[bytes]] = ...) -> None: ...
