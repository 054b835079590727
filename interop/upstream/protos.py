"""Compares the descriptors of our protobuf files with the descriptors of the official files."""

import tempfile
from collections.abc import Iterator
from importlib import resources
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet
from google.protobuf.unknown_fields import UnknownFieldSet
from grpc_tools import protoc

from harness.pages import ROOT
from harness.processes import INTEROP, Failure
from upstream import proxy
from upstream.facts import CSI_PROTO, SPECIFICATION_MODULE, csi_version, find_groups, format_version

# The field number of the option `csi_secret`, which keeps a field out of our logs
SECRET_OPTION = 1059


def csi_differences() -> Iterator[str]:
    """Yields the differences from the version of the specification that our csi.proto names."""
    module = proxy.download(SPECIFICATION_MODULE, f"v{format_version(csi_version())}.0")
    return compare(module / "csi.proto", CSI_PROTO)


def registration_differences() -> Iterator[str]:
    """Yields the differences from the plugin registration of the pinned kubelet."""
    module = proxy.download(*find_groups(INTEROP / "go.mod", r"^\t(k8s.io/kubelet) (v\S+)"))
    file = "pluginregistration/v1/api.proto"
    return compare(module / "pkg/apis" / file, ROOT / "crates/csi-proto/proto" / file)


def compare(official_file: Path, our_file: Path) -> Iterator[str]:
    """Yields a finding for each message, field, enum value or RPC that differs between two files."""
    official = describe_file(official_file)
    ours = describe_file(our_file)
    for name in sorted(official.keys() | ours.keys()):
        if official.get(name) != ours.get(name):
            yield f"{name}: expected {official.get(name, 'nothing')}, got {ours.get(name, 'nothing')}"


def describe_file(file: Path) -> dict[str, str]:
    """Compiles a protobuf file, and returns a description of each of its items, by the item's full name."""
    with tempfile.NamedTemporaryFile() as output:
        includes = [f"-I{file.parent}", f"-I{resources.files('grpc_tools') / '_proto'}"]
        if protoc.main(["protoc", *includes, f"--descriptor_set_out={output.name}", file.name]):
            raise Failure(f"cannot compile {file}")
        [descriptor] = FileDescriptorSet.FromString(output.read()).file
    items = dict(_describe_types(descriptor.package, descriptor.message_type, descriptor.enum_type))
    for service in descriptor.service:
        for method in service.method:
            request = "stream " * method.client_streaming + method.input_type
            response = "stream " * method.server_streaming + method.output_type
            items[f"{descriptor.package}.{service.name}/{method.name}"] = f"rpc ({request}) returns ({response})"
    return items


def _describe_types(scope: str, messages: Any, enums: Any) -> Iterator[tuple[str, str]]:
    """Yields the full name and the description of each message, field and enum value, including nested items."""
    for enum in enums:
        for value in enum.value:
            yield f"{scope}.{enum.name}.{value.name}", f"the value {value.number}"
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name, "a message"
        for field in message.field:
            words = [f"field {field.number}", field.type_name or FieldDescriptorProto.Type.Name(field.type)]
            if field.label == FieldDescriptorProto.LABEL_REPEATED:
                words.append("repeated")
            if field.HasField("oneof_index"):
                words.append(f"in oneof {message.oneof_decl[field.oneof_index].name}")
            options: Any = UnknownFieldSet(field.options)
            if any(option.field_number == SECRET_OPTION and option.data for option in options):
                words.append("secret")
            yield f"{name}.{field.name}", " ".join(words)
        yield from _describe_types(name, message.nested_type, message.enum_type)
