"""The API as the server describes it by reflection, which is newer than the SDK's copy."""

from google.protobuf import descriptor_pb2, descriptor_pool, empty_pb2, unknown_fields, wrappers_pb2
from google.protobuf.message_factory import GetMessageClass

REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
# Field numbers of its request and its response.
FILE_BY_NAME, FILE_OF_SYMBOL, LIST_SERVICES = 3, 4, 7
FILES, SERVICES = 4, 6


def reflect(channel, metadata) -> dict:
    """The descriptors of all methods, by name."""
    pool, added = descriptor_pool.DescriptorPool(), set()

    def request(number, text, answer):
        message = bytes([number << 3 | 2]) + wrappers_pb2.BytesValue(value=text).SerializeToString()[1:]
        (response,) = channel.stream_stream(REFLECTION)(iter([message]), metadata=metadata)
        return values(values(response, answer)[0], 1)

    def add(number, text):
        file = descriptor_pb2.FileDescriptorProto.FromString(request(number, text, FILES)[0])
        for name in file.dependency:
            if name not in added:
                add(FILE_BY_NAME, name.encode())
        added.add(file.name)
        pool.Add(file)

    services = [values(it, 1)[0] for it in request(LIST_SERVICES, b"*", SERVICES)]
    for service in services:
        add(FILE_OF_SYMBOL, service)
    return {it.name: it for service in services for it in pool.FindServiceByName(service.decode()).methods}


def values(encoded, number):
    fields = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(encoded))
    return [it.data for it in fields if it.field_number == number]


def new(descriptor, /, **fields):
    return GetMessageClass(descriptor)(**fields)
