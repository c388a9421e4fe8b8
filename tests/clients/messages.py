"""The API's messages, built from `proto/` and so independent of every client's codec."""

import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2, message_factory

from drivers import ROOT


@cache
def _classes() -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "descriptors")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "--proto_path=.", "--include_imports"]
        protos = ROOT / "proto"
        files = [str(it.relative_to(protos)) for it in protos.glob("holdfast/v1/*.proto")]
        files += ["etcd/auth.proto", "etcd/lease.proto"]
        subprocess.run([*protoc, f"--descriptor_set_out={output}", *files], cwd=protos, check=True)
        descriptors = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes())
    return dict(message_factory.GetMessages(descriptors.file))


def holdfast(name: str) -> Any:
    return _classes()[f"holdfast.v1.{name}"]


def method(name: str) -> tuple[Any, Any]:
    """The classes of the request and the response of `SERVICE/METHOD`."""
    found = holdfast("Header").DESCRIPTOR.file.pool.FindMethodByName(name.replace("/", "."))
    return _classes()[found.input_type.full_name], _classes()[found.output_type.full_name]


def etcd(name: str) -> Any:
    return _classes()[f"etcdserverpb.{name}"]
