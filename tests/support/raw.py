"""Implements the wire protocol independently in plain Python, for step-by-step tests.

Message layouts are parsed from docs/wire.md, so only documented messages can be sent. `Line` is one
connection, and `Client` is a session. Requests are neither retried nor validated, so that tests can
send invalid ones.
"""

import array
import hashlib
import hmac
import mmap
import os
import re
import socket
import struct
from enum import IntEnum
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import kvstore
from kvstore import _core

WIRE = Path(__file__).parents[2] / "docs" / "wire.md"
HEADER = struct.Struct("<4sHHIIQQ16s")
MAGIC = b"KVS1"
ANY = kvstore.BlockSpec("any", block_bytes=None)
PART_BYTES = ANY.parts.part_bytes
ZERO_ID = (0, 0)
WHOLE = (1 << 64) - 1
RECEIVE_BYTES = 64 << 10  # A small receive buffer makes the node block soon after the reader stops.
NUMBERS = {"u8": "<B", "u16": "<H", "u32": "<I", "u64": "<Q", "i64": "<q", "status": "<B"}
RAW = {"key": 32, "hash": 32}
NODE, CLIENT = b"\1", b"\2"  # These bytes identify the sender in an authentication proof.

# None represents the `?` that precedes conditional fields in docs/wire.md.
Fields = list[tuple[str, str] | None]


class Why(IntEnum):
    PROTOCOL = 0
    VERSION = 1
    TOKEN = 2
    NAMESPACE = 3
    SESSION = 4
    TOO_MANY = 5
    STOPPING = 6


# ---- the tables of docs/wire.md ------------------------------------------------------------------


def listings() -> list[tuple[str, str, str]]:
    """Returns each entry's number (blank for a struct), name and fields, of all wire versions."""
    text = "".join(WIRE.read_text().split("```")[1::2])
    return re.findall(r"^([ \d]{2}) (\w+) *(.*)", re.sub(r"\n {20,}", " ", text), re.MULTILINE)


@cache
def tables() -> tuple[dict[str, int], dict[str, Fields]]:
    """Returns two maps by name for wire 1: message numbers, and fields of messages and structs."""
    numbers: dict[str, int] = {}
    fields: dict[str, Fields] = {}
    for number, name, listed in listings():
        if listed.startswith("since "):
            continue
        rest = listed.partition(" since ")[0]
        if number.strip():
            numbers[name] = int(number)
        fields[name] = []
        for at, half in enumerate(rest.split("?")):
            if at:
                fields[name].append(None)
            named = [each.split() for each in half.split(",") if each.strip()]
            fields[name] += [(field, kind) for field, kind in named]
    return dict(sorted(numbers.items(), key=lambda item: item[1])), fields


def type_of(name: str) -> int:
    return tables()[0][name]


def name_of(number: int) -> str:
    return {number: name for name, number in tables()[0].items()}[number]


def _put(kind: str, value: Any, out: bytearray) -> None:
    if kind in NUMBERS:
        out += struct.pack(NUMBERS[kind], value)
    elif kind == "bool":
        out.append(int(value))
    elif kind in RAW:
        assert len(value) == RAW[kind]
        out += value
    elif kind == "id":
        out += struct.pack("<QQ", *value)
    elif kind == "text":
        out += struct.pack("<I", len(value)) + value
    elif kind.startswith("["):
        out += struct.pack("<I", len(value))
        if kind == "[key]":
            out += b"".join(value)
        else:
            for each in value:
                _put(kind[1:-1], each, out)
    else:
        out += encode(kind, **value)


def encode(name: str, /, **values: Any) -> bytes:
    out = bytearray()
    last: Any = None
    for field in tables()[1][name]:
        if field is None:
            if last != _there(name):
                return bytes(out)
            continue
        last = values.pop(field[0])
        _put(field[1], last, out)
    assert not values, f"{name} has no {list(values)}"
    return bytes(out)


def _there(name: str) -> int:
    """Returns the value that the field before `?` has when the conditional fields are present."""
    return 1 if tables()[1][name][0] == ("held", "bool") else 0


class Reader:
    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def take(self, count: int) -> bytes:
        assert self.at + count <= len(self.data), "a message that ends early"
        self.at += count
        return self.data[self.at - count : self.at]

    def read(self, kind: str) -> Any:
        if kind in NUMBERS:
            return struct.unpack(NUMBERS[kind], self.take(struct.calcsize(NUMBERS[kind])))[0]
        if kind == "bool":
            (byte,) = self.take(1)
            assert byte in (0, 1)
            return byte == 1
        if kind in RAW:
            return self.take(RAW[kind])
        if kind == "id":
            return struct.unpack("<QQ", self.take(16))
        if kind == "text":
            return self.take(self.read("u32"))
        if kind.startswith("["):
            return [self.read(kind[1:-1]) for _ in range(self.read("u32"))]
        return self.fields(kind)

    def fields(self, name: str) -> SimpleNamespace:
        got = SimpleNamespace()
        last: Any = None
        for field in tables()[1][name]:
            if field is None:
                if last != _there(name):
                    break
                continue
            last = self.read(field[1])
            setattr(got, field[0], last)
        return got


def decode(name: str, data: bytes) -> SimpleNamespace:
    reader = Reader(data)
    got = reader.fields(name)
    # This client implements only the handshake of wire version 2.
    if name == "Challenge" and got.version >= 2:
        assert data[reader.at :] == bytes(4), "the node has further tokens"
        return got
    if name == "Welcome" and reader.at < len(data):  # Wire version 3 appends these fields.
        got.connection, got.paths = reader.read("u64"), reader.read("[text]")
    assert reader.at == len(data), "a message with bytes left over"
    return got


def frame(
    name: str, body: bytes, payload_bytes: int = 0, request: int = 1, trace: bytes = bytes(16)
) -> bytes:
    return HEADER.pack(MAGIC, type_of(name), 0, len(body), 0, payload_bytes, request, trace) + body


def prove(token: bytes, role: bytes, hello: bytes, challenge: bytes) -> bytes:
    """Returns the handshake's HMAC. The proof field in the `challenge` body is ignored."""
    start = 2 + 32  # The proof follows the version and the nonce.
    zeroed = challenge[:start] + bytes(32) + challenge[start + 32 :]
    return hmac.digest(token, role + hello + zeroed, "sha256")


def hello_fields(**changed: Any) -> dict[str, Any]:
    fields = {
        "version_min": 1,
        "version_max": 1,
        "data": False,
        "wants_memory": False,
        "nonce": os.urandom(32),
        "session": ZERO_ID,
        "epoch": 0,
        "record": ANY.canonical(),
        "part_bytes": PART_BYTES,
    }
    assert set(changed) <= set(fields)
    return {**fields, **changed}


# ---- one connection ------------------------------------------------------------------------------


class Refused(Exception):
    """The peer replied with a Refusal message."""

    def __init__(self, why: int, message: str) -> None:
        super().__init__(f"{Why(why).name}: {message}")
        self.why, self.message = Why(why), message


class Ended(Exception):
    """The other side has closed the connection."""


class Line:
    """A Line is one connection to a server. Call `greet` to perform the handshake."""

    def __init__(self, address: str, timeout_s: float = 20) -> None:
        self.address = address
        if address.startswith("/"):
            self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        else:
            six = address.startswith("[")
            self.socket = socket.socket(socket.AF_INET6 if six else socket.AF_INET)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.settimeout(timeout_s)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
        try:
            if address.startswith("/"):
                self.socket.connect(address)
            else:
                host, port = address.rsplit(":", 1)
                self.socket.connect((host.strip("[]"), int(port)))
        except BaseException:
            self.socket.close()
            raise
        self.requests = 0
        self.descriptors: list[int] = []
        self.welcome: Any = None

    def close(self) -> None:
        self.socket.close()
        while self.descriptors:
            os.close(self.descriptors.pop())

    def __enter__(self) -> "Line":  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, name: str, payload: bytes = b"", **values: Any) -> int:
        """Sends a complete request, and returns its request number."""
        return self.send_head(name, len(payload), payload, **values)

    def send_head(self, name: str, payload_bytes: int, begun: bytes = b"", **values: Any) -> int:
        """Sends a request that announces `payload_bytes` of payload, but includes only `begun`."""
        self.requests += 1
        head = frame(name, encode(name, **values), payload_bytes, self.requests)
        self.socket.sendall(head + begun)
        return self.requests

    def read(self, count: int) -> bytes:
        """Reads exactly `count` bytes."""
        got = bytearray()
        while len(got) < count:
            try:
                piece = self._receive(min(count - len(got), 1 << 20))
            except ConnectionResetError:
                piece = b""
            if not piece:
                raise Ended(f"after {len(got)} of {count} bytes")
            got += piece
        return bytes(got)

    def _receive(self, count: int) -> bytes:
        if self.socket.family != socket.AF_UNIX:
            return self.socket.recv(count)
        room = socket.CMSG_SPACE(8 * 4)
        data, passed, _, _ = self.socket.recvmsg(count, room, socket.MSG_CMSG_CLOEXEC)
        for level, kind, content in passed:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                numbers = array.array("i")
                numbers.frombytes(content[: len(content) - len(content) % 4])
                self.descriptors += numbers
        return data

    def receive(self, expected: str) -> SimpleNamespace:
        """Returns the next reply's fields, `request` and `payload`. Raises Refused or Ended."""
        got = self.receive_head(expected)
        got.payload = self.read(got.payload_bytes)
        return got

    def receive_head(self, expected: str) -> SimpleNamespace:
        magic, number, flags, body_bytes, zero, payload_bytes, request, _ = HEADER.unpack(
            self.read(HEADER.size)
        )
        assert (magic, flags, zero) == (MAGIC, 0, 0)
        body = self.read(body_bytes)
        if name_of(number) == "Refusal":
            refusal = decode("Refusal", body)
            raise Refused(refusal.why, refusal.message.decode())
        assert name_of(number) == expected
        got = decode(expected, body)
        got.request, got.payload_bytes, got.body = request, payload_bytes, body
        return got

    def ask(self, name: str, reply: str, payload: bytes = b"", **values: Any) -> SimpleNamespace:
        number = self.send(name, payload, **values)
        got = self.receive(reply)
        assert got.request == number
        return got

    def greet(self, token: bytes, **changed: Any) -> SimpleNamespace:
        """Performs the handshake, and returns the node's Welcome message."""
        hello = encode("Hello", **hello_fields(**changed))
        self.requests += 1
        self.socket.sendall(frame("Hello", hello, 0, self.requests))
        challenge = self.receive("Challenge")
        assert hmac.compare_digest(challenge.proof, prove(token, NODE, hello, challenge.body))
        self.welcome = self.ask(
            "Proof", "Welcome", proof=prove(token, CLIENT, hello, challenge.body)
        )
        assert self.welcome.epoch == challenge.epoch
        assert hasattr(self.welcome, "paths") == (challenge.version >= 3)
        return self.welcome

    def at_end(self) -> bool:
        """Waits until the peer sends a byte or disconnects, and returns whether it disconnected."""
        try:
            return not self._receive(1)
        except ConnectionResetError:
            return True


# ---- a session -----------------------------------------------------------------------------------


def line_of_wire_3(address: str, record: bytes, token: bytes, tenant: str = "") -> Line:
    """Opens an authenticated connection that speaks wire version 3."""
    line = Line(address)
    fields = hello_fields(version_min=2, version_max=3, record=record)
    hello = encode("Hello", **fields) + struct.pack("<II", 0, len(tenant)) + tenant.encode()
    line.socket.sendall(frame("Hello", hello))
    line.ask("Proof", "Welcome", proof=prove(token, CLIENT, hello, line.receive("Challenge").body))
    return line


def ping(line: Line, *, path: int = 255, failed: bool = False, heard: int = 0) -> None:
    """Sends a Ping (cpp/wire/wire_paths.h), which has no reply."""
    ping_type, body = 77, struct.pack("<B?QQQ", path, failed, heard, 0, 0)
    line.socket.sendall(HEADER.pack(MAGIC, ping_type, 0, len(body), 0, 0, 0, bytes(16)) + body)


def key(name: str | int) -> bytes:
    """Returns a block key for rank 0 of world size 1."""
    return hashlib.sha256(str(name).encode()).digest()[:28] + b"\0\0\0\1"


def checksums(data: bytes) -> dict[str, list[int]]:
    parts = range(0, len(data), PART_BYTES)
    return {"parts": [_core.crc32c(data[at : at + PART_BYTES]) for at in parts]}


def new_id() -> tuple[int, int]:
    return struct.unpack("<QQ", os.urandom(16))  # type: ignore[return-value] - the format has two


class Client:
    """Opens a session, and runs the individual steps of puts and gets on the connection `line`."""

    def __init__(self, address: str, token: bytes, *, shm: bool = False, **changed: Any) -> None:
        self.address, self.token, self.shm = address, token, shm
        self.control = Line(address)
        try:
            self.welcome = self.control.greet(token, wants_memory=shm, **changed)
        except BaseException:
            self.control.close()
            raise
        self.line = self.control  # Requests are sent on this connection.
        self.lines = [self.control]
        self.memory: mmap.mmap | None = None
        self.headers: mmap.mmap | None = None
        if shm and len(self.control.descriptors) == 2:
            data, headers = self.control.descriptors
            self.memory = mmap.mmap(data, self.welcome.pool_bytes)
            self.headers = mmap.mmap(headers, self.welcome.header_bytes, prot=mmap.PROT_READ)

    def join(self) -> Line:
        """Adds a data connection to the session, and uses it for later requests."""
        self.line = Line(self.address)
        self.lines.append(self.line)
        self.line.greet(self.token, data=True, session=self.welcome.session)
        return self.line

    def close(self) -> None:
        for line in self.lines:
            line.close()
        for mapped in (self.memory, self.headers):
            if mapped is not None:
                mapped.close()

    def __enter__(self) -> "Client":  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        """Sends Leave, or the node would keep shared-memory grants until this process exits."""
        if kind is None:
            self.leave()
        self.close()

    def leave(self) -> None:
        """Gives up grants and copying leases, by a new control connection if need be."""
        try:
            self.control.ask("Leave", "Left")
        except (OSError, Ended):
            with Line(self.address) as line:
                line.greet(self.token, wants_memory=self.shm, session=self.welcome.session)
                line.ask("Leave", "Left")

    # A put consists of reserve, write and commit.

    def reserve(self, keys: list[bytes], lengths: list[int], **changed: Any) -> SimpleNamespace:
        fields = reserve_fields(keys, lengths, **{"attempt": new_id(), **changed})
        return self.line.ask("Reserve", "Granted", **fields)

    def write(self, granted: SimpleNamespace, blocks: list[bytes]) -> SimpleNamespace:
        fields = write_fields(granted, range(len(blocks)))
        return self.line.ask("Write", "Written", b"".join(blocks), **fields)

    def copy(self, slot: SimpleNamespace, data: bytes) -> None:
        """Copies `data` into a granted slot through shared memory."""
        assert self.memory is not None
        at = 0
        for extent in slot.extents:
            piece = data[at : at + extent.bytes]
            self.memory[extent.offset : extent.offset + len(piece)] = piece
            at += len(piece)

    def commit(self, granted: SimpleNamespace, blocks: list[bytes]) -> SimpleNamespace:
        return self.line.ask("Commit", "PutDone", **commit_fields(granted.attempt, blocks))

    def put(self, keys: list[bytes], blocks: list[bytes]) -> SimpleNamespace:
        """Reserves, writes and commits the blocks, skipping those that the node already has."""
        granted = self.reserve(keys, [len(data) for data in blocks])
        items = [item for item, status in enumerate(granted.statuses) if status == 0]
        if self.memory is not None:
            for item in items:
                self.copy(granted.slots[item], blocks[item])
        elif items:
            payload = b"".join(blocks[item] for item in items)
            self.line.ask("Write", "Written", payload, **write_fields(granted, items))
        return self.commit(granted, blocks)

    # A get consists of lookup, read and release.

    def lookup(self, keys: list[bytes]) -> SimpleNamespace:
        return self.line.ask("Lookup", "Leased", keys=keys, skip=0, run=True, view=False, wait_ns=0)

    def read(self, leased: SimpleNamespace, item: int = 0) -> bytes:
        """Reads one leased block, from shared memory if it is mapped, or over the connection."""
        block = leased.blocks[item]
        if self.memory is not None:
            assert block.slot.extents
            return self.peek(block)
        fields = read_fields(leased.lease, item, block.length)
        return self.line.ask("Read", "Blocks", **fields).payload

    def peek(self, block: SimpleNamespace) -> bytes:
        assert self.memory is not None
        pieces = [self.memory[e.offset : e.offset + e.bytes] for e in block.slot.extents]
        return b"".join(pieces)[: block.length]

    def generation(self, slot: int) -> int:
        assert self.headers is not None
        return int(struct.unpack_from("<Q", self.headers, 64 * slot)[0])

    def get(self, keys: list[bytes], room: int) -> SimpleNamespace:
        return self.line.ask("Get", "Blocks", keys=keys, room=[room] * len(keys), wait_ns=0)

    # ---- other requests

    def usage(self) -> dict[str, int]:
        counts = self.line.ask("Usage", "UsageIs").counts
        return {count.name.decode(): count.value for count in counts}

    def audit(self) -> str:
        return str(self.line.ask("Audit", "AuditIs").problem.decode())


def reserve_fields(keys: list[bytes], lengths: list[int], **changed: Any) -> dict[str, Any]:
    fields = {
        "attempt": ZERO_ID,
        "keys": keys,
        "skip": 0,
        "lengths": lengths,
        "texts": [],
        "version": 0,
        "chain": False,
        "wait_ns": 0,
        "parts": [],
    }
    assert set(changed) <= set(fields)
    return {**fields, **changed}


def write_fields(granted: SimpleNamespace, items: Any) -> dict[str, Any]:
    return {"attempt": granted.attempt, "items": list(items), "first": 0, "bytes": WHOLE}


def commit_fields(attempt: tuple[int, int], blocks: list[bytes]) -> dict[str, Any]:
    parts = [checksums(data) for data in blocks]
    return {"attempt": attempt, "end": len(blocks), "otherwise": 7, "parts": parts}


def read_fields(lease: int, item: int, length: int) -> dict[str, Any]:
    return {"lease": lease, "first_item": item, "room": [length], "first": 0, "bytes": WHOLE}
