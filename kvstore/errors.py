"""Every exception `kvstore` raises on purpose.

A class exists only where a caller would do something different:

    KvstoreError
    ├── InvalidArgument (also ValueError)   the call is wrong; nothing was done
    │   ├── SpecMismatch                    an array's dtype or shape, or keys, of another spec
    │   └── BlockTooLarge                   a block that can never fit the pool
    ├── StaleKeys                           the namespace was cleared after the keys were made
    ├── StoreClosed                         the store (or the lease) was closed
    ├── ForkedStore                         a handle of the parent process used in a child
    ├── BufferBusy                          memory lent to a transfer that is not done
    ├── LeaseRevoked                        a lease ran out and its memory was needed
    ├── ViewsRefused                        too many bytes are held by views; `read` works
    ├── AuditFailed                         the store's own accounts disagree: a bug in it
    ├── NodeUnavailable                     the node cannot be reached; try again later
    ├── NodeRefused                         the node does not want this client; ask who runs it
    ├── CannotListen                        an address or a socket's path a node cannot have
    ├── DiskUnavailable                     a folder of the SSD tier that cannot be used
    ├── DeviceFailed                        the GPU with the blocks' memory failed, or its driver
    └── NotEnoughMemory (also MemoryError)  memory, cgroup or memlock too small at start

What can happen to one item of a batch is no exception but a `kvstore.Status`.
"""


class KvstoreError(Exception):
    """All exceptions of kvstore derive from this class."""


class InvalidArgument(KvstoreError, ValueError):
    """An argument is invalid, and the call had no effect. The message says how to fix it."""


class SpecMismatch(InvalidArgument):
    """An array has the wrong dtype or shape, or a key has the wrong namespace."""


class BlockTooLarge(InvalidArgument):
    """A block is larger than the node's whole DRAM pool, or than the maximum block size."""


class StaleKeys(KvstoreError):
    """These keys were computed before the last `clear()`; recompute them with `store.keys`."""


class StoreClosed(KvstoreError):
    """The store or the lease is closed."""


class ForkedStore(KvstoreError):
    """The handle belongs to the parent process; open a store of your own in the child."""


class BufferBusy(KvstoreError):
    """A transfer is still using this memory; wait for it, or use other memory."""


class LeaseRevoked(KvstoreError):
    """The lease expired, and the node reclaimed its blocks' memory; repeat the prefix match."""


class ViewsRefused(KvstoreError):
    """The store cannot provide zero-copy views; use `read` instead. This happens if the transport
    does not support views, or if they would exceed `view_fraction` of the node's memory.
    """


class AuditFailed(KvstoreError):
    """The index, allocator and counters disagree. This is a bug in the store: please report it."""


class NodeUnavailable(KvstoreError):
    """The node cannot be reached, or the connection was lost; try again later."""


class NodeRefused(KvstoreError):
    """The node or this client refused the connection. The message gives the reason: a wrong token,
    no common version, an unknown namespace, too many connections, or a node that is stopping.
    """


class CannotListen(KvstoreError):
    """A node cannot open its listening socket. The address may be in use, require privileges, or be
    an invalid path.
    """


class DiskUnavailable(KvstoreError):
    """An SSD folder is full, not writable, or in use by another store. If `remove` or `clear`
    raises this, the deletion was not persisted, and the blocks may reappear after a restart.
    """


class DeviceFailed(KvstoreError):
    """A GPU or its driver reported an error, which the message quotes. Stored blocks are not
    affected. After a failed get, the output buffers may contain garbage.
    """


class NotEnoughMemory(KvstoreError, MemoryError):
    """The requested DRAM size exceeds what the machine, the cgroup or the memlock limit allows."""
