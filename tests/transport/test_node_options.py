"""Tests the sources, precedence and validation of node and connection options."""

import os
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
from builders import write_private
from typer.testing import CliRunner

import kvstore
from kvstore._core import NODE_DEFAULTS
from kvstore.cli.main import app
from kvstore.config import check_reach, is_loopback, parse_token
from kvstore.errors import InvalidArgument
from kvstore.node.options import NodeOptions, numa_cpus

ANY = kvstore.BlockSpec("any", block_bytes=None)


# ---- options -------------------------------------------------------------------------------------


def told(
    monkeypatch: pytest.MonkeyPatch, *flags: str, environment: dict[str, str] | None = None
) -> NodeOptions | str:
    """Returns the options that `kvstore node` parses from flags and environment, or its error."""
    seen: list[NodeOptions] = []
    monkeypatch.setattr("kvstore.cli.node.run_node", lambda options, **_: seen.append(options) or 0)
    result = CliRunner().invoke(app, ["node", *flags], env=environment, terminal_width=500)
    assert result.exit_code == (0 if seen else 2), result.output
    return seen[0] if seen else " ".join(result.output.split())


def test_flags_go_before_environment_before_file_before_defaults(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    config = str(
        write_private(tmp_path / "a.toml", '[node]\ndram = "3MiB"\nlease_s = 3\nstop_s = 3\n')
    )
    environment = {"KVSTORE_DRAM": "2MiB", "KVSTORE_LEASE_S": "2"}
    options = told(monkeypatch, "--dram", "1MiB", "--config", config, environment=environment)
    assert isinstance(options, NodeOptions)
    memory = options.memory
    assert (memory.dram, memory.lease_s, options.stop_s) == ("1MiB", 2.0, 3)
    assert memory.view_fraction == kvstore.StoreOptions().view_fraction
    named = told(monkeypatch, environment={"KVSTORE_CONFIG": config})
    assert isinstance(named, NodeOptions)
    assert (named.memory.dram, named.memory.lease_s) == ("3MiB", 3)
    assert told(monkeypatch) == NodeOptions()


def test_one_address_in_the_file_needs_no_list(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    config = write_private(tmp_path / "a.toml", '[node]\nlisten = "localhost:2"\n')
    assert told(monkeypatch, "--config", str(config)) == NodeOptions(listen=("localhost:2",))


# Each option maps to (environment variable text, TOML text, parsed value).
VALUES: dict[str, tuple[str, str, Any]] = {
    "listen": ("[::1]:1 localhost:2", '["[::1]:1", "localhost:2"]', ("[::1]:1", "localhost:2")),
    "socket": ("a b", '"a b"', "a b"),
    "dram": ("4GiB", '"4GiB"', "4GiB"),
    "token_file": ("/a b", '"/a b"', "/a b"),
    "lock_memory": ("yes", "true", True),
    "grow": ("yes", "true", True),
    "view_fraction": ("0.5", "0.5", 0.5),
    "copy_rate": ("1GiB", '"1GiB"', "1GiB"),
    "hot_fraction": ("0.5", "0.5", 0.5),
    "pin_fraction": ("0.5", "0.5", 0.5),
    "policy": ("2q", '"2q"', "2q"),
    "lease_s": ("1.5", "1.5", 1.5),
    "copy_threads": ("3", "3", 3),
    "reserve_blocks": ("7", "7", 7),
    "io_threads": ("2", "2", 2),
    "connections_max": ("9", "9", 9),
    "numa_node": ("0", "0", 0),
    "numa": ("0", "0", "0"),
    "ssd_admission": ("reused", '"reused"', "reused"),
    "ssd_write_budget": ("1.5", "1.5", 1.5),
    "keep_pool": ("systemd", '"systemd"', "systemd"),
    "keep_pool_s": ("1.5", "1.5", 1.5),
    "huge_pages": ("off", '"off"', "off"),
    "oom_score_adj": ("0", "0", 0),
    "master": ("a:1", '"a:1"', "a:1"),
    "advertise": ("b:1", '"b:1"', "b:1"),
    "metrics": ("c:1", '"c:1"', "c:1"),
    "ucx": ("true", "true", True),
    "stop_s": ("0", "0", 0),
    "log_format": ("json", '"json"', "json"),
}


@pytest.mark.slow
def test_every_option_has_a_variable_and_a_place_in_the_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    of_memory = {field.name for field in fields(kvstore.StoreOptions)}
    of_node = {field.name for field in fields(NodeOptions)} - {"memory"}
    assert set(VALUES) == of_node | (
        of_memory - {"timeout_s", "log_evictions", "ssd", "ssd_capacity"}
    )
    for option, (text, toml, value) in VALUES.items():
        config = write_private(tmp_path / "a.toml", f"[node]\n{option} = {toml}\n")
        for source in ({f"KVSTORE_{option.upper()}": text}, {"KVSTORE_CONFIG": str(config)}):
            options = told(monkeypatch, environment=source)
            assert isinstance(options, NodeOptions), (source, options)
            assert getattr(options if option in of_node else options.memory, option) == value


def test_disks_by_variables_and_by_the_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    text = '[node]\nssd = ["/a", "/b"]\nssd_capacity = "1TiB"\n'
    config = write_private(tmp_path / "a.toml", text)
    by_variables = {"KVSTORE_SSD": "/a /b", "KVSTORE_SSD_CAPACITY": "1TiB"}
    for source in (by_variables, {"KVSTORE_CONFIG": str(config)}):
        options = told(monkeypatch, environment=source)
        assert isinstance(options, NodeOptions), (source, options)
        assert options.memory.ssd_folders == (Path("/a"), Path("/b"))
        assert options.memory.ssd_bytes == 1 << 40


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[node]\ndarm = 1\n", ["unknown option 'darm'", "grow, hot_fraction"]),
        ("[nodes]\n", ["[node]"]),
        ("node = 3\n", ["[node]"]),
        ("[node\n", ["is no TOML"]),
        ('[node]\ndram = "much"\n', ["dram='much' is no size"]),
        ("[node]\nlock_memory = 7\n", ["lock_memory in", "wrong.toml"]),
        ("[node]\nlease_s = 0\n", ["lease_s=0"]),
    ],
)
def test_mistakes_in_the_file_are_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str, words: list[str]
) -> None:
    config = write_private(tmp_path / "wrong.toml", text)
    said = told(monkeypatch, "--config", str(config))
    for word in words:
        assert word in str(said)


@pytest.mark.parametrize(
    ("name", "text", "word"),
    [
        ("DRAM", "4 kilos", "is no size"),
        ("IO_THREADS", "many", "KVSTORE_IO_THREADS"),
        ("IO_THREADS", "-1", "from 0"),
        ("STOP_S", "soon", "KVSTORE_STOP_S"),
        ("LOCK_MEMORY", "perhaps", "KVSTORE_LOCK_MEMORY"),
        ("LISTEN", "7400", "write HOST:PORT"),
        ("LOG_FORMAT", "xml", "text, json"),
    ],
)
def test_mistakes_in_the_environment_are_named(
    monkeypatch: pytest.MonkeyPatch, name: str, text: str, word: str
) -> None:
    assert word in str(told(monkeypatch, environment={f"KVSTORE_{name}": text}))


@pytest.mark.parametrize(
    "change",
    [
        {"listen": ("127.0.0.1",)},
        {"listen": ("127.0.0.1:70000",)},
        {"listen": ("::1:7400",)},
        {"listen": ("",)},
        {"listen": (), "socket": ""},
        {"socket": "/" + "x" * 107},
        {"socket": "a\0b"},
        {"token_file": "a\0b"},
        {"connections_max": 0},
        {"numa_node": -1},
        {"stop_s": -1},
    ],
)
def test_impossible_options_are_refused(change: dict[str, Any]) -> None:
    with pytest.raises(
        InvalidArgument, match=next(iter(change)).replace("listen", "listen|addres")
    ):
        NodeOptions(**change)


def test_only_loopback_goes_without_a_token() -> None:
    for address in ("127.0.0.1:1", "127.8.9.1:1", "[::1]:1", "localhost:1"):
        assert is_loopback(address)
        check_reach([address], None)
    for address in ("0.0.0.0:1", "[::]:1", "10.0.0.5:1", "some.host:1", "localhost.some.host:1"):
        assert not is_loopback(address)
        with pytest.raises(InvalidArgument, match=r"--token-file"):
            check_reach(["127.0.0.1:1", address], None)
        check_reach([address], "x")


def test_a_token_file_is_for_its_owner_alone(tmp_path: Path) -> None:
    assert parse_token(write_private(tmp_path / "good", " secret\n")) == b"secret"
    assert parse_token(" secret\n") == parse_token(b"secret") == b"secret"
    assert parse_token(None) == b""
    for mode in (0o620, 0o604, 0o660, 0o601):
        with pytest.raises(InvalidArgument, match=f"mode 0{mode:o}.*chmod 600"):
            parse_token(write_private(tmp_path / "open", "secret", mode))
    for empty in (write_private(tmp_path / "empty", " \n"), "", b" "):
        with pytest.raises(InvalidArgument, match="is empty"):
            parse_token(empty)
    with pytest.raises(InvalidArgument, match=r"absent: No such file"):
        parse_token(tmp_path / "absent")
    with pytest.raises(InvalidArgument, match="longer than"):
        parse_token(write_private(tmp_path / "long", "x" * 5000))
    for odd in (7, "\ud800"):
        with pytest.raises(InvalidArgument):
            parse_token(odd)  # type: ignore[arg-type]


def test_a_numa_node_gives_its_cpus(tmp_path: Path) -> None:
    usable = os.sched_getaffinity(0)
    for number, cpus in ((0, f"{min(usable)}-{max(usable)},9000"), (3, "9000-9001")):
        (tmp_path / f"node{number}").mkdir()
        write_private(tmp_path / f"node{number}" / "cpulist", cpus + "\n")
    assert numa_cpus(0, tmp_path) == usable
    with pytest.raises(InvalidArgument, match="numa_node=3 has none of the CPUs"):
        numa_cpus(3, tmp_path)
    with pytest.raises(InvalidArgument, match="numa_node=1 does not exist; there is 0, 3"):
        numa_cpus(1, tmp_path)


# ---- connect's arguments -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        ({"address": 7400}, "address=7400"),
        ({"address": ""}, "address=''"),
        ({"spec": "model"}, "spec is str"),
        ({"token": 5}, "token is int"),
        ({"token": ""}, "token is empty"),
        ({"token": Path("/nowhere")}, "token file /nowhere"),
        ({"timeout_s": 0}, "timeout_s=0"),
        ({"timeout_s": "soon"}, "timeout_s='soon'"),
        ({"transport": "rdma"}, "auto, shm, tcp"),
        ({"connections": -1}, "connections=-1"),
        ({"connections": True}, "connections=True"),
        ({"copy_threads": -1}, "copy_threads=-1"),
    ],
)
def test_connects_arguments_are_checked(arguments: dict[str, Any], word: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        kvstore.connect(**{"address": "127.0.0.1:1", "spec": ANY, **arguments})
    assert word in str(caught.value)


def test_every_option_of_the_core_has_its_name_in_python() -> None:
    """Options reach C++ by name, so one renamed on only one side would silently keep its
    default.
    """
    both = (NodeOptions(), kvstore.StoreOptions())
    unmatched = {name for name in NODE_DEFAULTS if not any(hasattr(each, name) for each in both)}
    converted = {"lease_ns", "grant_ns", "timeout_ns", "io_uring"}
    for_tests = {"host_root"}
    assert unmatched == converted | for_tests


def test_a_token_is_not_shown() -> None:
    assert "secret" not in repr(kvstore.ConnectOptions(token="secret"))
