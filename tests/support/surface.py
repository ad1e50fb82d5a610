"""Prints the public surface of the kvstore that is importable here, one promise a line.

tests/golden/surface-0.1.0.txt is this output for the release. An addition makes new lines and
changes none, unless it moves a positional argument or adds a required one.
"""

import collections
import dataclasses
import enum
import inspect
import sys
import types

import typer
from google.protobuf import descriptor_pb2

import kvstore
from kvstore import keys, metrics
from kvstore.cli.main import app
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.serve import Proxy
from kvstore.log import Log
from kvstore.master import kvstore_pb2


def arguments(name, call):
    parameters = inspect.signature(call).parameters.values()
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    yield f"{name} requires ({', '.join(p.name for p in named if p.default is p.empty)})"
    for position, each in enumerate(named):
        place = "by keyword" if each.kind is each.KEYWORD_ONLY else f"at {position}"
        default = "" if each.default is each.empty else f"={each.default!r}"
        yield f"{name} takes {each.name}{default} {place}"


def library():
    public = {f"kvstore.{name}": getattr(kvstore, name) for name in kvstore.__all__}
    public |= {
        f"kvstore.keys.{call.__name__}": call for call in (keys.make_keys, keys.keys_from_ids)
    }
    for name, value in public.items():
        yield name
        if isinstance(value, types.FunctionType):
            yield from arguments(name, value)
        elif isinstance(value, type):
            yield from members(name, value)


def members(name, kind):
    ours = [base for base in kind.__mro__ if base.__module__.startswith("kvstore")]
    if issubclass(kind, enum.Enum):
        yield from (f"{name}.{each.name} = {each.value}" for each in kind)
    if issubclass(kind, BaseException):
        yield from (f"{name} is a {base.__name__}" for base in kind.__mro__[1:-2])
    if name.endswith(("Options", "BlockSpec", "Keys")) and not issubclass(kind, BaseException):
        yield from arguments(name, kind)  # Users make these; the store makes the others.
    if dataclasses.is_dataclass(kind):
        yield from (
            f"{name}.{each.name}" for each in dataclasses.fields(kind) if each.name[0] != "_"
        )
    protocols = ("__enter__", "__await__", "__iter__", "__len__", "__getitem__", "__bool__")
    for member in {member for base in ours for member in vars(base)}:
        if member.startswith("_") and member not in protocols:
            continue
        yield f"{name}.{member}"
        value = getattr(kind, member, None)
        if isinstance(value, types.FunctionType | types.MethodType) and member not in protocols:
            yield from arguments(f"{name}.{member}", value)


def flags(command, name="kvstore"):
    yield f"command {name}"
    for parameter in command.params:
        for flag in [*parameter.opts, *parameter.secondary_opts]:
            yield f"command {name} {flag}"
        if parameter.envvar:
            yield f"command {name} ${parameter.envvar}"
    for word, below in getattr(command, "commands", {}).items():
        yield from flags(below, f"{name} {word}")


def metrics_and_routes():
    zeros = collections.defaultdict(int)
    proxy = Proxy(ServeOptions(engines=("http://127.0.0.1:1",)), Log(sys.stderr, "text"))
    for route in proxy.app.router.routes():
        yield f"route {route.method} {route.resource.canonical}"
    for family in (
        *metrics.node_figures(zeros),
        *metrics.master_figures([], zeros),
        *proxy.figures(),
    ):
        yield f"metric {family.name} {family.type} {list(family._labelnames)}"


def grpc():
    file = descriptor_pb2.FileDescriptorProto.FromString(kvstore_pb2.DESCRIPTOR.serialized_pb)
    for service in file.service:
        for call in service.method:
            request = "stream " * call.client_streaming + call.input_type
            reply = "stream " * call.server_streaming + call.output_type
            yield f"rpc {file.package}.{service.name}.{call.name} {request} -> {reply}"
    yield from fields(file.package, file.message_type, file.enum_type)


def fields(scope, messages, enums):
    for each in enums:
        yield from (
            f"enum {scope}.{each.name}.{value.name} = {value.number}" for value in each.value
        )
    for message in messages:
        name = f"{scope}.{message.name}"
        for field in message.field:
            kind = field.type_name or field.Type.Name(field.type)
            label = field.Label.Name(field.label)
            yield f"field {name}.{field.name} = {field.number} {label} {kind}"
        yield from fields(name, message.nested_type, message.enum_type)


def surface():
    return sorted({*library(), *flags(typer.main.get_command(app)), *metrics_and_routes(), *grpc()})


if __name__ == "__main__":
    print("\n".join(surface()))
