"""Reloads the master's gRPC TLS files for each connection, so that renewal needs no restart.

gRPC calls `_renewed` from its own threads, one call at a time.
"""

from __future__ import annotations

import ssl
from pathlib import Path

import grpc

from kvstore.daemon.log import Log
from kvstore.errors import InvalidArgument


class Certificates:
    """The TLS files of the gRPC server. If `client_ca` is given, callers need a certificate signed
    by that CA. Raises InvalidArgument if a file is unusable.
    """

    def __init__(self, cert: Path, key: Path, client_ca: Path | None, log: Log) -> None:
        self._cert, self._key, self._client_ca, self._log = cert, key, client_ca, log
        self._trouble = ""
        self._served = self._read()
        self._check()

    def credentials(self) -> grpc.ServerCredentials:
        """Returns gRPC server credentials that pick up renewed certificate files."""
        return grpc.dynamic_ssl_server_credentials(
            self._configuration(), self._renewed, self._client_ca is not None
        )

    def _renewed(self) -> grpc.ServerCertificateConfiguration | None:
        """Returns a new TLS configuration if the files have changed, or None to keep the current
        one. Invalid files are ignored, because a renewal may have replaced only one of them so far.
        """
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
        """Validates the TLS files with `ssl`, because gRPC returns no error for unusable files."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # This method checks only that the TLS files can be loaded, so it allows weak keys.
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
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
