"""Calls the Controller service of a driver, without generated code."""

import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from harness.pages import ROOT


class Controller:
    def __init__(self, socket: Path) -> None:
        self.channel = grpc.insecure_channel(f"unix:{socket}")

    def call(self, name: str, /, timeout: float = 30, **fields: object) -> tuple[str, Any]:
        """Returns the name of the gRPC code, and the response or the error message."""
        method = _service().methods_by_name[name]
        request, response = (message_factory.GetMessageClass(it) for it in (method.input_type, method.output_type))
        stub = self.channel.unary_unary(f"/csi.v1.Controller/{name}", request.SerializeToString, response.FromString)
        try:
            return "OK", stub(request(**fields), timeout=timeout)
        except grpc.RpcError as error:
            return error.code().name, error.details()

    def close(self) -> None:
        self.channel.close()


@cache
def _service() -> Any:
    with TemporaryDirectory() as directory:
        descriptors = Path(directory, "descriptors")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT}/crates/csi-proto/proto", "--include_imports"]
        # The packages may be in a directory that only this process knows.
        environment = {"PYTHONPATH": ":".join(sys.path)}
        subprocess.run(
            [*protoc, f"--descriptor_set_out={descriptors}", "csi/v1/csi.proto"], env=environment, check=True
        )
        files = descriptor_pb2.FileDescriptorSet.FromString(descriptors.read_bytes()).file
    pool = descriptor_pool.DescriptorPool()
    for file in files:
        pool.Add(file)
    return pool.FindServiceByName("csi.v1.Controller")
