"""Checks the source's layering: which modules may import which, and where third-party code is used.

The tables in this file are the rules. Add each new source file to them.
"""

import ast
import dataclasses
import inspect
import re
import sys
import types
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

from same_tokens import code_of

ROOT = Path(__file__).resolve().parents[2]

# The C++ folders are listed in layers, from the bottom up.
# A file may include headers only from its own folder or a lower layer, without cycles.
CPP_FLOORS = [
    *(
        ["values"],
        ["memory", "disk", "wire"],
        ["gpu", "policy"],
        ["transfer", "hit_stats", "stripes"],
        ["eviction"],
        ["node", "connection"],
        ["node_client"],
        ["cluster_client"],
        ["client"],
        ["member", "server"],
        ["master"],
        ["python"],
    ),
]

# The Python layers are listed from the bottom up: library modules first, then program folders.
# The empty name stands for kvstore/__init__.py.
PYTHON_FLOORS = [
    ["errors", "finalize", "sizing", "journal_process"],
    ["text"],
    ["table"],
    ["_core"],
    ["types", "config", "notices"],
    ["spec"],
    ["keys", "facts", "tokens"],
    ["arguments", "demand"],
    ["demand_text"],
    ["hit", "transfer", "journal"],
    ["paged", "local"],
    ["ucx"],
    ["remote", "feedback"],
    ["store"],
    ["pinning"],
    [""],
    *(["integrations", "daemon"], ["compat", "master"], ["node"], ["conductor"], ["replay"]),
    *(["sim", "qualify"], ["cli"], ["__main__"]),
]

# Maps each system or third-party ".h" header to the files that may include it.
VENDOR_HEADERS = {
    r"pybind11/\w+\.h|Python\.h|cxxabi\.h": r"bindings\w*\.(h|cc)",
    r"sys/(mman|resource|syscall|stat)\.h|fcntl\.h": r"(segment|host_limits|mapping)\.cc|"
    r"(interleave|liveness|manifest|mapped_pool|sockets|disk_\w+)\.cc",
    r"linux/(capability|mempolicy|futex)\.h": r"(host_limits|interleave|liveness)\.cc",
    r"(sys/(socket|un)|netinet/\w+|arpa/inet|netdb)\.h": r"(sockets|socket_io|resolver|routes)\.cc",
    r"sys/sendfile\.h": r"socket_io\.cc",
    r"(ifaddrs|net/if)\.h": r"resolver\.cc",
    r"linux/rtnetlink\.h": r"routes\.cc",
    r"sys/(types|uio)\.h": r"sockets\.h",
    r"(sys/epoll|pthread)\.h": r"(loop|sockets|disk_file|notices|mapped_pool)\.cc",
    r"poll\.h": r"(sockets|socket_io|peers|ucx)\.cc",
    r"unistd\.h": r"(segment|transfers|node|mapping|sockets|loop|server|ucx\w*|disk_\w+)\.cc|"
    r"(resolver|pool_pin|interleave|liveness|manifest|mapped_pool)\.cc|bindings\w*\.(h|cc)|"
    r"fork_aware\.h",
    r"sys/(file|statvfs)\.h": r"disk_file\.cc",
    r"sys/vfs\.h": r"segment\.cc",
    r"liburing\.h": r"disk_queue_uring\.cc",
    r"dlfcn\.h": r"(cuda_driver|ucx_library)\.cc|symbols\.h",
    r"link\.h": r"ucx_library\.cc",
    r"sys/eventfd\.h": r"sockets\.cc",
    r"sys/random\.h": r"system\.h",
    r"(immintrin|arm_acle|arm_neon|sys/auxv)\.h": r"(crc32c|sha256|piece_matrix)\.cc",
    r"cpuid\.h": r"(copy_loop|sha256)\.cc",
}

# Maps each third-party package to the kvstore modules that may import it.
VENDOR_MODULES = {
    "numpy": r"types|keys|arguments|store|feedback|hit|transfer|paged\.\w+|"
    r"(conductor|replay|integrations|qualify)\.[\w.]+|sim\.live_engine",
    "aiohttp": r"conductor\.(serve|endpoint|process|fleet|relay|prompts|dispatch)|"
    r"conductor\.(context|broadcast)",
    "xxhash": r"keys|journal_process\.database|integrations\.vllm\.worker\.lora",
    "lmdb": r"journal_process\.database",
    "etcd3gw": r"master\.etcd_client",
    "torch": r"integrations\.[\w.]+",
    "vllm": r"integrations\.vllm\.[\w.]+",
    "sglang": r"integrations\.sglang\.(internals|backend)",
    "msgspec": r"integrations\.sglang\.internals",
    "transformers": r"integrations\.(transformers\w*|vllm\.identity\.config_class|remote_code)",
    "huggingface_hub": r"integrations\.(vllm\.identity\.\w+|sglang\.weights)|replay\.model_files",
    "tokenizers": r"replay\.trace\.text",
    "modelscope": r"integrations\.vllm\.identity\.\w+",
    "typer": r"cli\.\w+",
    "prometheus_client": r"daemon\.metrics|conductor\.(figures|scrape)",
    "rich": r"cli\.\w+",
    "tomli": r"text|cli\.node|sim\.experiments",  # Python 3.10 uses tomli in place of tomllib.
    "tomllib": r"text|cli\.node|sim\.experiments",
    "grpc": r"master\.\w+|conductor\.(holders|masters)",
    "grpc_health": r"master\.process",
    "grpc_reflection": r"master\.process",
    "google": r"master\.kvstore_pb2\w*",
}


def files(*patterns: str) -> list[Path]:
    found = sorted(path for pattern in patterns for path in ROOT.glob(pattern))
    return [path for path in found if "build" not in path.relative_to(ROOT).parts]


CPP = files("cpp/*/*.h", "cpp/*/*.cc")
# The generated protobuf modules are exempt from these checks.
PRODUCT_PYTHON = [path for path in files("kvstore/**/*.py") if "_pb2" not in path.name]


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def module(path: Path) -> str:
    """Returns a file's module name within kvstore, such as "replay.client", or "" for the root."""
    parts = list(path.relative_to(ROOT / "kvstore").with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


def imports(path: Path) -> Iterator[str]:
    """Yields the full name of every module that a file imports, including inside functions."""
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{name(path)}:{node.lineno}: imports are written in full"
            assert node.module
            if node.module == "kvstore":  # `from kvstore import keys` may import a module.
                modules = {module for floor in PYTHON_FLOORS for module in floor}
                ours = {alias.name for alias in node.names} & modules
                yield from (f"kvstore.{ours_name}" for ours_name in ours)
                if len(ours) == len(node.names):
                    continue
            package = ROOT.joinpath(*node.module.split("."))
            if all((package / f"{alias.name}.py").exists() for alias in node.names):
                yield from (f"{node.module}.{alias.name}" for alias in node.names)
            else:
                yield node.module


def includes(path: Path) -> Iterator[tuple[str, str]]:
    """Yields (opening delimiter, header) for each #include. Project headers use quotes."""
    yield from re.findall(r'^#\s*include ([<"])([^>"]+)[>"]', path.read_text(), re.MULTILINE)


def assert_points_down(floors: list[list[str]], edges: dict[str, set[str]]) -> None:
    """Asserts that no dependency points to a higher layer. Names in `edges` are "folder.file"."""
    floor = {room: level for level, rooms in enumerate(floors) for room in rooms}

    def room(name: str) -> str:
        return name.split(".")[0]

    unplaced = sorted({room(member) for member in edges} - set(floor))
    assert unplaced == [], "these have no place in the table of floors"
    up = [
        f"{a} -> {b}"
        for a, targets in edges.items()
        for b in targets
        if room(a) != room(b) and floor[room(b)] >= floor[room(a)]
    ]
    assert up == []


def test_cpp_includes_point_down():
    headers: dict[str, set[str]] = {}
    everything: dict[str, set[str]] = {}
    for path in CPP:
        ours = {header for mark, header in includes(path) if mark == '"'}
        assert [header for header in ours if not (ROOT / "cpp" / header).exists()] == []
        edges = {header.removesuffix(".h").replace("/", ".") for header in ours}
        everything[f"{path.parent.name}.{path.name}"] = edges
        if path.suffix == ".h":
            headers[f"{path.parent.name}.{path.stem}"] = edges
    assert_points_down(CPP_FLOORS, everything)
    # This call raises CycleError if the includes form a cycle.
    TopologicalSorter(headers).prepare()


def test_python_imports_point_down():
    edges: dict[str, set[str]] = {}
    for path in PRODUCT_PYTHON:
        ours = {target for target in imports(path) if target.split(".")[0] == "kvstore"}
        edges[module(path)] = {target.removeprefix("kvstore").lstrip(".") for target in ours}
    assert_points_down(PYTHON_FLOORS, edges)
    TopologicalSorter(edges).prepare()


def test_vendor_headers_stand_in_the_files_named_for_them():
    strays = []
    for path in CPP:
        for mark, header in includes(path):
            if mark == "<" and header.endswith(".h"):
                owners = [who for what, who in VENDOR_HEADERS.items() if re.fullmatch(what, header)]
                if not any(re.fullmatch(who, path.name) for who in owners):
                    strays.append(f"{name(path)}: {header}")
    assert strays == []


def test_vendor_modules_stand_in_the_modules_named_for_them():
    strays = []
    for path in PRODUCT_PYTHON:
        for target in imports(path):
            top = target.split(".")[0]
            if top == "kvstore" or top in sys.stdlib_module_names:
                continue
            if not re.fullmatch(VENDOR_MODULES.get(top, "(?!)"), module(path)):
                strays.append(f"{name(path)}: {target}")
    assert strays == []


def test_vllms_unstable_modules_stand_in_one_of_ours():
    stable = (
        r"vllm\.(logger|platforms|distributed\.(kv_events|parallel_state|.*\.v1\.(base|metrics)))"
    )
    strays = [
        f"{name(path)}: {target}"
        for path in PRODUCT_PYTHON
        for target in imports(path)
        if target.split(".")[0] == "vllm" and not re.fullmatch(stable, target)
    ]
    # Unstable vLLM modules must be imported lazily, through integrations.vllm.internals.
    assert strays == []


def private_names(path: Path) -> Iterator[str]:
    """Yields the private names that a file imports, or reads from anything but `self`."""
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            used = [node.attr]
        elif isinstance(node, ast.Import | ast.ImportFrom):
            used = re.findall(r"\w+", ast.unparse(node))
        else:
            continue
        yield from (each for each in used if re.match(r"_[a-z]", each, re.IGNORECASE))


def test_the_vllm_connector_uses_no_private_name_of_the_library():
    """Another engine's connector must be able to do all that this one does."""
    shared = (f"kvstore/integrations/{each}.py" for each in ("splits", "prefetches", "host_blocks"))
    adapter = files("kvstore/integrations/vllm/**/*.py", *shared)
    library = [path for path in PRODUCT_PYTHON if not module(path).startswith("integrations")]
    ours = {word for path in library for word in re.findall(r"\b_\w+", path.read_text())}
    assert {"_core", "_native", "_matcher"} <= ours
    used = [f"{name(path)}: {each}" for path in adapter for each in ours & {*private_names(path)}]
    assert used == []


def test_exceptions_stay_in_the_bindings():
    """Outside the bindings, C++ may throw only for a lack of memory, threads, descriptors
    or disk.
    """
    ends = "std::(bad_alloc|system_error|length_error)|NotJournaled"
    allowed = re.compile(rf"\bthrow ({ends})\(|\bcatch \((const ({ends})&|\.\.\.)")
    pattern = re.compile(r"^[^/\"]*\b(throw|catch)\b(?!;)[^;{]*", re.MULTILINE)
    below = [path for path in CPP if path.parent.name != "python"]
    found = [(name(path), use[0]) for path in below for use in pattern.finditer(path.read_text())]
    assert [use for use in found if not allowed.search(use[1])] == []


def test_no_object_deserialisation_in_the_product():
    """Network and disk bytes are never unpickled or evaluated (J1, J3 in
    tests/field-reports.md).
    """
    modules = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "joblib", "yaml", "code"}
    calls = {"eval", "exec", "compile", "__import__"}
    found = []
    for path in PRODUCT_PYTHON:
        found += [f"{name(path)}: {m}" for m in imports(path) if m.split(".")[0] in modules]
        for node in ast.walk(tree(path)):
            if isinstance(node, ast.Call):
                call = ast.unparse(node.func)
                pickles = any(keyword.arg == "allow_pickle" for keyword in node.keywords)
                if call in calls or call == "torch.load" or pickles:
                    found.append(f"{name(path)}:{node.lineno}: {call}")
    assert found == []


def test_no_wall_clock_in_the_product():
    """Leases and deadlines must use a monotonic clock (G5 in tests/field-reports.md).

    The log uses the wall clock only to display the time.
    """
    pattern = r"\btime\.time(_ns)?\(|system_clock|gettimeofday|CLOCK_REALTIME"
    pattern += r"|\bdatetime\.(?!fromisoformat)"  # Parsing a trace's dates reads no clock.
    product = [*CPP, *PRODUCT_PYTHON]
    found = [name(path) for path in product if re.search(pattern, path.read_text())]
    # disks.cc needs the wall clock, because the ages of SSD blocks must survive a reboot.
    # incidents.py needs it to tell another master how long ago a node was lost. That only informs.
    allowed = ["cpp/disk/disks.cc", "kvstore/daemon/log.py", "kvstore/master/incidents.py"]
    assert sorted(found) == allowed


def test_no_name_is_two_types():
    """If two C++ types shared a name, the linker would mix up their non-inlined methods."""
    seen = {}
    for path in [*ROOT.glob("cpp/*/*.h"), *ROOT.glob("tests/cpp/*.h")]:
        text = path.read_text()
        space = re.findall(r"^namespace ([\w:]+)", text, re.MULTILINE)[:1]
        for kind in re.findall(r"^(?:class|struct) ([\w:]+) [^;\n]*\{", text, re.MULTILINE):
            assert seen.setdefault((*space, kind), path) == path, kind


def test_open_and_connect_have_the_defaults_of_their_options():
    import kvstore

    calls = {kvstore.open: kvstore.StoreOptions, kvstore.connect: kvstore.ConnectOptions}
    for call, options in calls.items():
        fields = {field.name: field.default for field in dataclasses.fields(options)}
        parameters = inspect.signature(call).parameters.values()
        assert {p.name: p.default for p in parameters if p.kind is p.KEYWORD_ONLY} == fields


def test_public_names_are_what_all_lists_and_each_says_what_it_is():
    import kvstore

    public = {
        name
        for name, value in vars(kvstore).items()
        if not name.startswith("_") and not isinstance(value, types.ModuleType)
    }
    assert set(kvstore.__all__) - {"__version__"} == public
    assert sorted(kvstore.__all__) == sorted(set(kvstore.__all__))
    undocumented = []
    for public_name in sorted(public):
        value = getattr(kvstore, public_name)
        if not (value.__doc__ or "").strip():
            undocumented.append(public_name)
        for member, attribute in vars(value).items() if isinstance(value, type) else ():
            callable_member = isinstance(attribute, types.FunctionType | property | classmethod)
            if not member.startswith("_") and callable_member and not attribute.__doc__:
                undocumented.append(f"{public_name}.{member}")
    assert undocumented == []


def test_status_mirrors_the_core():
    import kvstore

    header = (ROOT / "cpp" / "values" / "status.h").read_text()
    codes = re.findall(r"^  k(\w+) = (\d+),", header, re.MULTILINE)
    core = {re.sub(r"(?<!^)(?=[A-Z])", "_", code).upper(): int(value) for code, value in codes}
    assert core == {status.name: status.value for status in kvstore.Status}


def test_the_check_of_comment_changes_sees_code_and_strings():
    cpp, python = (
        'f(1\'000, "a//b");  // One.\n',
        'def f():\n    """One."""\n    return "a//b"  # One.\n',
    )
    for name, source in (("a.cc", cpp), ("a.py", python)):
        assert code_of(name, source) == code_of(name, source.replace("One", "It's two"))
        assert code_of(name, source) != code_of(name, source.replace("//b", "//c"))
        assert code_of(name, source) != code_of(name, source.replace("f(", "g("))
