"""Tests that every command accepts an address by --connect, and in the forms of older releases.

The test addresses refuse connections, so a command's error shows which one it tried.
"""

import functools
import socket
from collections import namedtuple
from contextlib import ExitStack

import pytest
import typer.main
from builders import write_private

from kvstore.cli import address
from kvstore.cli.main import app

# `older` holds the arguments that preceded the address in earlier releases, instead of --connect.
Row = namedtuple("Row", "words older reads_variable changes", defaults=(False,))  # noqa: PYI024
Done = namedtuple("Done", "exit_code output stderr")  # noqa: PYI024
ARGUMENT, MASTER = (), ("--master",)
SMALL = "--block-bytes 4KiB"
ROWS = {
    "stat": Row("", ARGUMENT, True),
    "explain": Row("", ARGUMENT, True),
    "sessions": Row("", ARGUMENT, True),
    "plan": Row("", None, True),
    "trace record": Row("out.jsonl --seconds 0.2", None, True),
    "tenants list": Row("", MASTER, True),
    "tenants quota": Row("bob --dram 1GiB", MASTER, True, changes=True),
    "tenants revoke": Row("bob", MASTER, True, changes=True),
    "namespaces list": Row("", MASTER, True),
    "namespaces clear": Row("--model m", MASTER, True, changes=True),
    "namespaces unpin": Row("--model m", MASTER, True, changes=True),
    "forget": Row("127.0.0.1:1", MASTER, True, changes=True),
    "tenants token": Row("bob", MASTER, False),
    "doctor": Row("--json", None, False),
    "demo": Row(f"--requests 5 {SMALL}", None, False),
    "replay": Row(f"trace.jsonl {SMALL}", None, False),
    "bench transfer": Row(f"--transport tcp --total 1MiB --rounds 1 {SMALL}", None, False),
}
# These commands use addresses differently, and their help says that they ignore KVSTORE_ADDRESS.
OTHERS = ("node", "conductor serve", "drain")


def rows(wanted=lambda _: True):
    slow = ("doctor", "bench transfer")
    names = (name for name, row in ROWS.items() if wanted(row))
    marked = [pytest.param(name, marks=[pytest.mark.slow] * (name in slow)) for name in names]
    return pytest.mark.parametrize("name", marked)


@functools.cache
def program():
    """Builds the CLI once, because CliRunner's rebuild per call would dominate the test time."""
    return typer.main.get_command(app)


def commands(command, words=()):
    if not hasattr(command, "commands"):
        return {" ".join(words): command}
    below = (commands(inner, (*words, word)) for word, inner in command.commands.items())
    return {name: each for some in below for name, each in some.items()}


class Shell:
    """Runs commands with three distinct addresses: an explicit one, KVSTORE_ADDRESS and the
    default.
    """

    def __init__(self, addresses, monkeypatch, capsys):
        self.addresses = self.given, self.variable, self.default = addresses
        self._monkeypatch, self._capsys = monkeypatch, capsys

    def run(self, name, *more, variable=None):
        self._monkeypatch.delenv("KVSTORE_ADDRESS", raising=False)
        if variable is not None:
            self._monkeypatch.setenv("KVSTORE_ADDRESS", variable)
        needed = ROWS[name].words.split() if name in ROWS else []
        with pytest.raises(SystemExit) as end:
            program().main([*name.split(), *needed, *more], "kvstore")
        out, err = self._capsys.readouterr()
        return Done(end.value.code or 0, out + err, err)

    def tried(self, done):
        lines = [line for line in done.output.splitlines() if "from KVSTORE_ADDRESS" not in line]
        return [each for each in self.addresses if any(each in line for line in lines)]


@pytest.fixture
def shell(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(write_private(tmp_path / "token", "t" * 40)))
    request = '{"timestamp": 0, "input_length": 512, "output_length": 1, "hash_ids": [0]}\n'
    (tmp_path / "trace.jsonl").write_text(request)
    with ExitStack() as stack:
        bound = [stack.enter_context(socket.socket()) for _ in range(3)]
        for each in bound:
            each.bind(("127.0.0.1", 0))
        made = Shell([f"127.0.0.1:{each.getsockname()[1]}" for each in bound], monkeypatch, capsys)
        monkeypatch.setattr(address, "LOCAL_MASTER", made.default)
        yield made


def test_the_table_has_every_command_with_an_address_and_each_help_names_the_variable(shell):
    found = commands(program())
    flags = {name: {flag for each in found[name].params for flag in each.opts} for name in found}
    assert {name for name in found if "--connect" in flags[name]} == set(ROWS)
    assert {name for name in found if "--master" in flags[name]} <= {*ROWS, *OTHERS}
    for name in (*ROWS, *OTHERS):
        said = " ".join(shell.run(name, "--help").output.split())
        reads = name in ROWS and ROWS[name].reads_variable
        assert ("KVSTORE_ADDRESS, else 127.0.0.1:7500" in said) == reads, name
        assert reads or "is not read" in said, name


@rows()
def test_connect_beats_the_variable(shell, name):
    done = shell.run(name, "--connect", shell.given, variable=shell.variable)
    assert shell.tried(done) == [shell.given], done.output
    assert "from KVSTORE_ADDRESS" not in done.output


@rows(lambda row: row.older is not None)
def test_a_released_form_beats_the_variable_and_must_agree_with_connect(shell, name):
    older = (*ROWS[name].older, shell.given)
    for more in ((), ("--connect", shell.given)):
        done = shell.run(name, *older, *more, variable=shell.variable)
        assert shell.tried(done) == [shell.given], done.output
        assert "two addresses" not in done.output
    done = shell.run(name, *older, "--connect", shell.variable)
    assert (done.exit_code, "two addresses are given" in done.stderr) == (2, True)


@rows(lambda row: row.reads_variable)
def test_the_variable_takes_the_place_of_the_local_master(shell, name):
    done = shell.run(name, variable=f" {shell.variable}\n")
    assert shell.tried(done) == [shell.variable], done.output
    assert ("from KVSTORE_ADDRESS" in done.stderr) == ROWS[name].changes
    for unset in (None, "", " "):
        assert shell.tried(shell.run(name, variable=unset)) == [shell.default]


@rows(lambda row: row.changes)
def test_an_empty_address_chooses_no_cluster_to_change(shell, name):
    done = shell.run(name, "--connect", "", variable=shell.variable)
    assert (done.exit_code, shell.tried(done), "is empty" in done.stderr) == (2, [], True)


@rows(lambda row: not row.reads_variable)
def test_a_command_that_needs_no_store_ignores_the_variable(shell, name):
    done = shell.run(name, variable=shell.variable)
    assert shell.tried(done) == []
    assert done.exit_code in ((0, 1) if name == "doctor" else (0,)), done.output


def test_a_plan_of_a_trace_ignores_the_variable(shell):
    done = shell.run("plan", "trace.jsonl", "--token-bytes", "1KiB", variable=shell.variable)
    assert (done.exit_code, shell.tried(done)) == (0, []), done.output


def test_a_node_joins_no_cluster_by_the_variable(shell, monkeypatch):
    started = []
    monkeypatch.setattr("kvstore.cli.node.run_node", lambda options, **_: started.append(options))
    shell.run("node", variable=shell.variable)
    assert [options.master for options in started] == [None]
