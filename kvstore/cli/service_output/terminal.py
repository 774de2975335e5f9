"""Full-screen terminal output and unbuffered key input for the live views."""

from __future__ import annotations

import os
import select
import shutil
import signal
import sys
import termios
import tty
from collections.abc import Sequence
from typing import Self

from kvstore.cli.service_output.frame import Size
from kvstore.cli.service_output.top_state import parse_keys

_ENTER = "\x1b[?1049h\x1b[?25l"
"""Switches to the alternate screen and hides the cursor."""
_LEAVE = "\x1b[?25h\x1b[?1049l"
_READ_BYTES = 1024


class Terminal:
    """A context manager that takes over the terminal and always restores it on exit."""

    def __init__(self) -> None:
        self._input = sys.stdin.fileno()
        self._wake_read, self._wake_write = os.pipe()
        os.set_blocking(self._wake_write, False)

    def __enter__(self) -> Self:
        self._saved_attributes = termios.tcgetattr(self._input)
        tty.setcbreak(self._input)
        self._saved_sigwinch = signal.signal(signal.SIGWINCH, lambda *_: self.wake())
        print(_ENTER, end="", flush=True)
        return self

    def __exit__(self, *failure: object) -> None:
        print(_LEAVE, end="", flush=True)
        termios.tcsetattr(self._input, termios.TCSADRAIN, self._saved_attributes)
        signal.signal(signal.SIGWINCH, self._saved_sigwinch)
        os.close(self._wake_read)
        os.close(self._wake_write)

    @property
    def size(self) -> Size:
        """The current terminal size."""
        return Size(*shutil.get_terminal_size())

    def draw(self, lines: Sequence[str]) -> None:
        """Redraws the screen with these lines."""
        text = "\x1b[H" + "\r\n".join(f"{line}\x1b[0m\x1b[K" for line in lines) + "\x1b[J"
        print(text, end="", flush=True)

    def wake(self) -> None:
        """Interrupts `keys`. Safe to call from any thread or from a signal handler."""
        try:
            os.write(self._wake_write, b"!")
        except BlockingIOError, OSError:  # a wakeup is already pending, or the pipe is closed
            pass

    def keys(self, timeout_s: float) -> list[str] | None:
        """Waits for key presses, `wake` or the timeout, and returns the keys. Returns None on
        EOF."""
        ready, _, _ = select.select([self._input, self._wake_read], [], [], max(timeout_s, 0))
        if self._wake_read in ready:
            os.read(self._wake_read, _READ_BYTES)
        if self._input not in ready:
            return []
        data = os.read(self._input, _READ_BYTES)
        return list(parse_keys(data.decode("utf-8", "ignore"))) if data else None
