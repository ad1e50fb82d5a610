"""The TLS files of a master's gRPC, read again for each connection, so that they can be renewed.

Threads: gRPC's own call `_renewed`, one at a time.
"""

from __future__ import annotations

import ssl
from pathlib import Path

import grpc

from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument


class Certificates:
    """With `client_ca`, callers need a certificate that it has signed. Raises InvalidArgument."""

    def __init__(self, cert: Path, key: Path, client_ca: Path | None, log: Log) -> None:
        self._cert, self._key, self._client_ca, self._log = cert, key, client_ca, log
        self._trouble = ""
        self._served = self._read()
        self._check()

    def credentials(self) -> grpc.ServerCredentials:
        """For the server's port."""
        return grpc.dynamic_ssl_server_credentials(
            self._configuration(), self._renewed, self._client_ca is not None
        )

    def _renewed(self) -> grpc.ServerCertificateConfiguration | None:
        """None keeps what is served, as it must while only one file of a pair is replaced."""
        try:
            found = self._read()
            if found == self._served:
                self._trouble = ""
                return None
            self._check()
        except InvalidArgument as error:
            if str(error) != self._trouble:
                self._log.write("warning", "certificate not renewed", {"why": error})
            self._trouble = str(error)
            return None
        self._served, self._trouble = found, ""
        self._log.write("info", "certificate renewed", {"file": self._cert})
        return self._configuration()

    def _configuration(self) -> grpc.ServerCertificateConfiguration:
        key, cert, client_ca = self._served
        return grpc.ssl_server_certificate_configuration([(key, cert)], client_ca)

    def _read(self) -> tuple[bytes, bytes, bytes | None]:
        try:
            client_ca = None if self._client_ca is None else self._client_ca.read_bytes()
            return self._key.read_bytes(), self._cert.read_bytes(), client_ca
        except OSError as error:
            raise InvalidArgument(f"{error.filename}: {error.strerror}") from None

    def _check(self) -> None:
        """gRPC does not tell its caller when it cannot use the files."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_ciphers("DEFAULT:@SECLEVEL=0")  # Whether a key is strong is not asked here.
        try:
            context.load_cert_chain(self._cert, self._key, password="")
        except OSError:
            raise InvalidArgument(
                f"{self._cert} and {self._key} are not a certificate and its key, in PEM form and "
                "without a password"
            ) from None
        if self._client_ca is not None:
            try:
                context.load_verify_locations(self._client_ca)
            except OSError:
                raise InvalidArgument(f"{self._client_ca} has no certificate in PEM form") from None
