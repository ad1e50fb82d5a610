"""What a program of ours tells its operator: one line an event."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable, Mapping
from datetime import datetime, timezone
from typing import Final, TextIO

SESSION_LINES_MAX: Final = 20  # in one period
SESSION_PERIOD_S: Final = 600.0


class Log:
    """Writes one line an event: text for people (logfmt), or JSON. Both have the time in UTC."""

    def __init__(self, stream: TextIO, form: str, program: str = "node") -> None:
        self._stream, self._program = stream, program
        self._as_json = form == "json"
        self._start_s = self._period_began_s = time.monotonic()
        self._session_lines = 0

    def write_events(self, events: Iterable[tuple[str, str, Mapping[str, object]]]) -> None:
        """Writes a server's events. Of a period's routine lines about sessions it writes the first
        few, and counts the rest. Threads: one, which also calls it while nothing happens."""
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
        """`fields` follow the event, in their order."""
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        if self._as_json:
            seconds = round(time.monotonic() - self._start_s, 3)
            head = {"seconds": seconds, "level": level, "event": event, "time": now}
            line = json.dumps({**head, **fields, **head}, default=str)  # head first, and it wins
        else:
            pairs = "".join(f" {name}={_logfmt(str(value))}" for name, value in fields.items())
            mark = "" if level == "info" else f"{level}: "
            line = f"{now} kvstore {self._program}: {mark}{event}{pairs}"
        try:
            print(line, file=self._stream, flush=True)
        except OSError:  # who read the log is gone: no reason to stop serving, nowhere to say so
            return


def _logfmt(text: str) -> str:
    return text if re.fullmatch(r"[^\s\"=\\]+", text) and text.isprintable() else json.dumps(text)
