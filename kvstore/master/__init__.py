"""The Python shell of `kvstore master`, around the C++ master in cpp/master/.

`process` starts and stops the daemon, `service` is its gRPC API, and `leadership` syncs it with
etcd or the state file. The client library never imports this package, so that it needs neither gRPC
nor protobuf.
"""
