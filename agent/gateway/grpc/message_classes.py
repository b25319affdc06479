"""The protocol's gRPC messages, built from the compiled ``open_inference.proto``.

They have a descriptor pool of their own. Protobuf's common pool refuses a second definition of the same package, which
another library in the process (a client, say) may have loaded.
"""

from importlib.resources import files
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

SERVICE = "inference.GRPCInferenceService"


def _load() -> tuple[dict[str, Any], dict[str, tuple[Any, Any, bool]]]:
    compiled = files("agent.gateway.grpc").joinpath("open_inference.desc").read_bytes()
    pool = descriptor_pool.DescriptorPool()
    (file,) = descriptor_pb2.FileDescriptorSet.FromString(compiled).file
    pool.AddSerializedFile(file.SerializeToString())
    found = pool.FindFileByName(file.name)
    classes = {
        name: message_factory.GetMessageClass(descriptor) for name, descriptor in found.message_types_by_name.items()
    }
    service = found.services_by_name[SERVICE.rpartition(".")[2]]
    methods = {
        method.name: (classes[method.input_type.name], classes[method.output_type.name], method.client_streaming)
        for method in service.methods
    }
    return classes, methods


_classes, METHODS = _load()
"""Request class, response class and whether both are streams, by method."""


def message(name: str) -> Any:
    """Return the class of a top-level message of the protocol."""
    return _classes[name]
