"""The daemons' event log, which has one line per event."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable, Mapping
from datetime import datetime, timezone
from typing import Final, TextIO

# At most this many routine events, such as "session opened", are logged per SESSION_PERIOD_S.
SESSION_LINES_MAX: Final = 20
SESSION_PERIOD_S: Final = 600.0


class Log:
    """Writes one line per event, as logfmt text or as JSON, with a UTC timestamp."""

    def __init__(self, stream: TextIO, form: str, program: str = "node") -> None:
        self._stream, self._program = stream, program
        self._as_json = form == "json"
        self._start_s = self._period_began_s = time.monotonic()
        self._session_lines = 0

    def write_events(self, events: Iterable[tuple[str, str, Mapping[str, object]]]) -> None:
        """Logs a server's events. Routine events such as "session opened" are rate-limited.

        Call this method regularly, even with an empty list, so that it can log the number of
        suppressed events. It is not thread-safe.
        """
        if time.monotonic() - self._period_began_s >= SESSION_PERIOD_S:
            if (rest := self._session_lines - SESSION_LINES_MAX) > 0:
                self.write("info", "lines about sessions left out", {"count": rest})
            self._period_began_s, self._session_lines = time.monotonic(), 0
        for level, event, fields in events:
            routine = level == "info" and event.startswith("session ")
            self._session_lines += routine
            if not routine or self._session_lines <= SESSION_LINES_MAX:
                self.write(level, event, fields)

    def write(self, level: str, event: str, fields: Mapping[str, object]) -> None:
        """Logs one event, followed by its `fields` in the given order."""
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        if self._as_json:
            seconds = round(time.monotonic() - self._start_s, 3)
            head = {"seconds": seconds, "level": level, "event": event, "time": now}
            # The second `**head` keeps `fields` from overwriting standard keys such as "level".
            line = json.dumps({**head, **fields, **head}, default=str)
        else:
            pairs = "".join(f" {name}={_logfmt(str(value))}" for name, value in fields.items())
            mark = "" if level == "info" else f"{level}: "
            line = f"{now} kvstore {self._program}: {mark}{event}{pairs}"
        try:
            print(line, file=self._stream, flush=True)
        except OSError:  # The daemon keeps serving even if the log's reader has gone away.
            return


def _logfmt(text: str) -> str:
    return text if re.fullmatch(r"[^\s\"=\\]+", text) and text.isprintable() else json.dumps(text)
