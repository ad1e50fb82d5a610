"""Keeps the conductor's gRPC channel to a master, and fails over. Runs on the event loop.

A gRPC channel keeps using a hung connection, and backs off for up to two minutes after a refused
one. Every failover therefore opens a new channel, even if there is only one address.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import grpc

import kvstore.master.kvstore_pb2 as pb
import kvstore.master.kvstore_pb2_grpc as pb_grpc
from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument

# By default, gRPC channels share connections and their reconnect delays. This option stops that.
OWN_CONNECTION: Final = (("grpc.use_local_subchannel_pool", 1),)


class Masters:
    """Keeps a gRPC connection to one of the cluster's masters, and can fail over to another.

    ca: the masters' CA certificate file, or None for plaintext. A bad file raises InvalidArgument.
    call_s: the longest timeout that a gRPC call may use.
    """

    def __init__(self, addresses: Sequence[str], ca: Path | None, call_s: float, log: Log) -> None:
        self.addresses, self._call_s = addresses, call_s
        self._ca, self._log, self._trouble = ca, log, ""
        self._credentials = None if ca is None else _credentials(ca)
        self._retired: dict[asyncio.Future[None], grpc.aio.Channel] = {}
        self._connect(0)

    def _connect(self, index: int) -> None:
        self._index, self.address = index, self.addresses[index]
        self._channel = self._open(self.address)
        self.stub: Any = pb_grpc.MasterStub(self._channel)

    def _open(self, address: str) -> grpc.aio.Channel:
        if self._ca is None:
            return grpc.aio.insecure_channel(address, OWN_CONNECTION)
        try:  # The CA file is reread, because a certificate renewal may have replaced it.
            self._credentials, self._trouble = _credentials(self._ca), ""
        except InvalidArgument as error:
            if str(error) != self._trouble:
                self._log.write("warning", "CA not renewed", {"why": error})
            self._trouble = str(error)
        return grpc.aio.secure_channel(address, self._credentials, OWN_CONNECTION)

    async def find_better(self, within: Mapping[str, Any]) -> int | None:
        """Looks for a master that sees more live nodes than the current master does.

        Returns the best one's index, or None. If the current master does not answer, the result is
        None. `within` has the keyword arguments for the gRPC calls.
        """
        current = self._index
        heard = await asyncio.gather(
            *(self._count_live_nodes(each, within) for each in self.addresses)
        )
        return heard.index(max(heard)) if 0 <= heard[current] < max(heard) else None

    async def _count_live_nodes(self, address: str, within: Mapping[str, Any]) -> int:
        """Returns how many live nodes the master at `address` sees, or -1 if it does not answer."""
        async with self._open(address) as channel:
            stub: Any = pb_grpc.MasterStub(channel)
            try:
                answer = await stub.ListNodes(pb.ListNodesRequest(), **within)
            except grpc.aio.AioRpcError:
                return -1
        return sum(not node.suspect for node in answer.nodes)

    def fail_over(self, index: int | None = None) -> None:
        """Switches to the master at `index`, or by default to the next one.

        The old gRPC channel is closed after a delay. Closing it at once would cancel its pending
        calls, and abort the client requests that are waiting for them.
        """

        async def retire(channel: grpc.aio.Channel) -> None:
            await asyncio.sleep(self._call_s)
            await channel.close()

        task = asyncio.ensure_future(retire(self._channel))
        self._retired[task] = self._channel
        task.add_done_callback(self._retired.pop)
        self._connect((self._index + 1) % len(self.addresses) if index is None else index)

    async def close(self) -> None:
        """Closes the current channel and any channels left over from failovers."""
        for task, channel in list(self._retired.items()):
            task.cancel()
            await channel.close()
        await self._channel.close()


def _credentials(ca: Path) -> grpc.ChannelCredentials:
    try:
        signed_by = ca.read_bytes()
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(ca)
    except ssl.SSLError:
        raise InvalidArgument(f"{ca} has no certificate in PEM form") from None
    except OSError as error:
        raise InvalidArgument(f"{ca}: {error.strerror}") from None
    return grpc.ssl_channel_credentials(signed_by)
