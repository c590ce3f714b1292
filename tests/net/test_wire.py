"""The generated stubs match protoc's output for proto/peer.proto, and support all versions in pyproject.toml."""

import ast
import re
import tomllib
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc
from packaging.version import Version

from peer.net.wire import peer_pb2

ROOT = Path(__file__).parents[2]
WIRE = ROOT / "peer" / "net" / "wire"


def compiled(folder: Path) -> FileDescriptorProto:
    out = folder / "set"
    source = f"-Ipeer/net/wire={ROOT / 'proto'}"
    assert protoc.main(["protoc", source, f"--descriptor_set_out={out}", "peer/net/wire/peer.proto"]) == 0
    (file,) = FileDescriptorSet.FromString(out.read_bytes()).file
    for message in file.message_type:
        for field in (*message.field, *(field for nested in message.nested_type for field in nested.field)):
            field.ClearField("json_name")  # protoc adds it to descriptor sets only
    return file


def committed() -> FileDescriptorProto:
    return FileDescriptorProto.FromString(peer_pb2.DESCRIPTOR.serialized_pb)


def test_the_stubs_are_current(tmp_path: Path) -> None:
    assert committed() == compiled(tmp_path)


def test_the_types_name_every_message_field_and_enum_value() -> None:
    tree = ast.parse((WIRE / "peer_pb2.pyi").read_text())
    classes = {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}
    assert set(classes) == {message.name for message in committed().message_type}
    for message in committed().message_type:
        names = {
            node.target.id
            for node in ast.walk(classes[message.name])
            if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
        }
        expected = {field.name for each in (message, *message.nested_type) for field in each.field}
        expected |= {value.name for enum in message.enum_type for value in enum.value}
        assert expected == {name for name in names if not name.endswith("_FIELD_NUMBER")}


def test_the_stubs_call_the_methods_of_the_contract() -> None:
    stubs, methods = (WIRE / "peer_pb2_grpc.py").read_text(), 0
    for service in committed().service:
        for method in service.method:
            methods += 1
            assert f"'/{committed().package}.{service.name}/{method.name}'" in stubs
    assert methods == stubs.count("_registered_method=True)") / 2  # of a stub, and of a function


def test_stubs_accept_the_oldest_supported_runtimes() -> None:
    requirements = str(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    for name, file, made_for in (
        ("grpcio", "peer_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '([\d.]+)'"),
        ("protobuf", "peer_pb2.py", r"Protobuf Python Version: ([\d.]+)"),
    ):
        oldest = re.search(rf"{name}>=([\d.]+)", requirements)
        needed = re.search(made_for, (WIRE / file).read_text())
        assert oldest is not None and needed is not None
        assert Version(needed[1]) <= Version(oldest[1])
