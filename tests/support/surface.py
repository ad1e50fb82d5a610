"""Prints the public API of the importable kvstore package, one compatibility guarantee per line.

tests/golden/surface-VERSION.txt is this output for the latest release. An addition makes new lines
and changes none, unless it moves a positional argument or adds a required one.
"""

import collections
import dataclasses
import enum
import functools
import importlib.machinery
import inspect
import re
import sys
import types
from pathlib import Path

import typer
from google.protobuf import descriptor_pb2

import kvstore
from kvstore import keys
from kvstore.cli.main import app
from kvstore.conductor.options import ServeOptions
from kvstore.conductor.serve import Proxy
from kvstore.master import kvstore_pb2

if Path(kvstore.__file__).with_name("daemon").is_dir():
    from kvstore.daemon import metrics
    from kvstore.daemon.log import Log
else:  # Releases up to 0.3 have no `daemon` package.
    from kvstore import metrics
    from kvstore.log import Log

ADAPTERS = {  # Each adapter module maps to its public names; an empty tuple means its `__all__`.
    "integrations.vllm": (),
    "integrations.vllm_plugin": ("register",),
    "integrations.sglang": ("KvstoreHiCache",),
    "integrations.lmcache": ("KvstoreL2Connector",),
    "integrations.transformers": ("PrefixCache", "Reuse"),
    "integrations.mooncake": (),
    "compat.mooncake.store": ("MooncakeDistributedStore", "ReplicateConfig"),
}
# Users cannot construct these classes, because the constructors take private types.
MADE_BY_THE_STORE = {
    "GetResult",
    "GroupCache",
    "GroupMatch",
    "Hit",
    "LayerLoad",
    "LayerSave",
    "Match",
    "PagedCache",
    "PendingMatch",
    "PutResult",
    "Store",
    "Transfer",
    "Writing",
}
VARIABLE = r'"(KVSTORE_[A-Z_]+)"'  # This pattern finds environment variables in source code.
NATIVE_VARIABLE = rb"(?<=\0)KVSTORE_[A-Z_]+(?=\0)"  # This one finds them in the extension.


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
        yield from arguments(name, kind)  # Only constructors that users call are public API.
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


def described(*families):
    return (f"metric {each.name} {each.type} {list(each._labelnames)}" for each in families)


def metrics_and_routes():
    zeros = collections.defaultdict(int)
    proxy = Proxy(ServeOptions(engines=("http://127.0.0.1:1",)), Log(sys.stderr, "text"))
    for route in proxy.app.router.routes():
        yield f"route {route.method} {route.resource.canonical}"
    yield from described(
        *metrics.node_figures(zeros),
        *metrics.master_figures([], zeros),
        *proxy.figures(),
    )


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


def metrics_of_daemons():
    """Yields the daemons' metrics that can be listed without real measurements."""
    state = collections.defaultdict(int, copied_bytes={})
    yield from described(
        *metrics.node_figures(collections.defaultdict(int), state),
        *(each for name in ("node", "master") for each in metrics.daemon_figures(name, "", [], {})),
        *metrics.master_link_figures(1),
        *metrics.standing_figures(1, True, True),
        *metrics.tenant_figures({"namespaces": [], "tenants": []}),
        metrics.refusal_figure(0, 0),
    )


class Absent(type):
    """Creates stubs, which have every attribute, for the classes of an uninstalled engine."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return Absent(name, (), {"__init__": lambda *_: None})


class AbsentEngines:
    """This import hook stubs out the engines, so that their adapters can be inspected."""

    def find_spec(self, name, *_):
        wanted = name.partition(".")[0] in ("vllm", "sglang", "transformers", "torch")
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if wanted else None

    def create_module(self, spec):
        return types.ModuleType(spec.name)

    def exec_module(self, module):
        module.__getattr__ = functools.partial(getattr, Absent("absent", (), {}))
        if module.__name__ == "vllm":
            module.__version__ = "0.32.0"


def known_options(start):
    """Returns an adapter's options, parsed from its error message for an unknown option."""
    try:
        start()
    except kvstore.InvalidArgument as error:
        return str(error).partition("; known: ")[2].split(", ")
    raise AssertionError("an unknown option was taken")


def adapters():
    sys.meta_path.insert(0, AbsentEngines())
    modules = {name: importlib.import_module(f"kvstore.{name}") for name in ADAPTERS}
    for name, module in modules.items():
        for member in ADAPTERS[name] or module.__all__:
            value, full = getattr(module, member), f"kvstore.{name}.{member}"
            yield full
            if isinstance(value, type):
                yield from members(full, value)
            if isinstance(value, types.FunctionType) or member == "PrefixCache":
                yield from arguments(full, value)

    from kvstore.integrations import lmcache, sglang, vllm, vllm_options

    given = {"unknown": ""}
    config = types.SimpleNamespace(extra_config=given, kv_connector_extra_config=given)
    config.kv_transfer_config = config
    for engine, start in {
        "vllm": lambda: vllm_options.read_options(config),
        "sglang": lambda: sglang.KvstoreHiCache(config),
        "lmcache": lambda: lmcache.KvstoreL2Connector(**given),
    }.items():
        yield from (f"option of {engine} {name}" for name in known_options(start))

    made = []

    def kind(word):
        def make(name, labelnames, **_):
            made.append(f"metric {name} {word} {labelnames}")

        return staticmethod(make)

    as_in_vllm = {f"_{word}_cls": kind(word) for word in ("gauge", "counter", "histogram")}
    as_in_vllm |= {"_labelnames": [], "per_engine_labelvalues": {}}
    type("Recorded", (vllm.Metrics,), as_in_vllm)()
    yield from made


def since_0_3():
    """Yields the API tracked since 0.3. Run adapters() first, because it stubs out the engines."""
    from kvstore.integrations import vllm_options, vllm_tier

    yield from members("kvstore.integrations.vllm_tier.KvstoreTier", vllm_tier.KvstoreTier)
    for name in known_options(lambda: vllm_options.read_tier_options({"unknown": ""})):
        yield f"option of vllm_tier {name}"
    with kvstore.open(kvstore.BlockSpec("m", block_bytes=1), dram="2MiB") as store:
        demand = store.demand()
    yield from (f"cause of a miss {cause}" for cause in demand.missed_tokens)
    yield from described(
        *metrics.path_figures({"a:1": collections.defaultdict(int)}),
        *metrics.demand_figures(demand),
        *metrics.tenant_demand_figures(demand, []),
        metrics.slow_figure({}),
    )


def since_0_4():
    """Yields the API tracked since 0.4: the remaining public constructors, and the adapter modules
    that engine configurations refer to.
    """
    for name in kvstore.__all__:
        kind = getattr(kvstore, name)
        is_plain = isinstance(kind, type) and not issubclass(kind, BaseException | enum.Enum)
        if is_plain and name not in MADE_BY_THE_STORE:
            yield from arguments(f"kvstore.{name}", kind)
    for name, member in (("vllm.tier", "KvstoreTier"), ("vllm.plugin", "register")):
        module = importlib.import_module(f"kvstore.integrations.{name}")
        yield f"{module.__name__}.{getattr(module, member).__name__}"
    package = Path(kvstore.__file__).parent
    for source in package.rglob("*.py"):
        yield from (f"variable {name}" for name in re.findall(VARIABLE, source.read_text()))
    native = re.findall(NATIVE_VARIABLE, Path(kvstore._core.__file__).read_bytes())
    yield from (f"variable {name.decode()}" for name in native)


def since_0_5():
    """Yields the metrics of the cluster's health."""
    yield from described(*metrics.health_figures([], [], 0))


def surface():
    lines = {*library(), *flags(typer.main.get_command(app)), *metrics_and_routes(), *grpc()}
    if kvstore.__version__ != "0.1.0":
        lines |= {*metrics_of_daemons(), *adapters()}
    if kvstore.__version__ not in ("0.1.0", "0.2.0"):
        lines |= {*since_0_3()}
    if kvstore.__version__ not in ("0.1.0", "0.2.0", "0.3.0"):
        lines |= {*since_0_4()}
    if kvstore.__version__ not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0"):
        lines |= {*since_0_5()}
    return sorted(lines)


if __name__ == "__main__":
    print("\n".join(surface()))
