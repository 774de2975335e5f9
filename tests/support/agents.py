"""Agent subprocesses and small sample services for them to run."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.builds import environment
from tests.support.time_limits import within_s

__all__ = (
    "CALLING_SERVICE",
    "PYTHON_SERVICE",
    "SHELL_SERVICE",
    "Agent",
    "ContainersAgent",
    "GatewayAgent",
    "is_alive",
)

PYTHON_SERVICE = """
import http.server, pathlib, signal, sys, time
port, notes, code = int(sys.argv[1]), pathlib.Path(sys.argv[2]), int(sys.argv[3])
state = pathlib.Path(str(notes) + ".state")

def note(word):
    with notes.open("a") as file:
        file.write(f"{word} {time.time()}\\n")

def end(number, frame):
    note(signal.Signals(number).name)
    sys.exit(code)

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        status = int(state.read_text()) if state.exists() else 200
        self.send_response(status)
        self.end_headers()
        self.wfile.write(b"as the state says\\n")
    def log_message(self, *_):
        pass

signal.signal(signal.SIGTERM, end)
signal.signal(signal.SIGINT, end)
signal.signal(signal.SIGHUP, lambda *_: note("SIGHUP"))
server = http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler)
note("started")
server.serve_forever()
"""
"""Arguments: PORT NOTES CODE. Responds with 200 or the status in NOTES.state, logs signals to
NOTES, and exits with CODE."""

SHELL_SERVICE = """
notes=$1
trap 'echo "SIGTERM $(date +%s.%N)" >> "$notes"; kill $!; exit 7' TERM
echo "started $(date +%s.%N)" >> "$notes"
echo "hello from the shell"
sleep 600 &
wait
"""

CALLING_SERVICE = """
import itertools, os, socketserver, sys, time
name, host = sys.argv[1], sys.argv[2] if len(sys.argv) > 2 else os.environ["HOST"]

class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        while first := self.rfile.readline():
            lines = itertools.takewhile(bytes.strip, self.rfile)
            fields = (line.decode().partition(":") for line in lines)
            headers = {key.lower(): value.strip() for key, _, value in fields}
            what, _, rest = first.split()[1].decode().strip("/").partition("/")
            body = name
            if what == "call":
                import urllib.request
                body = urllib.request.urlopen(rest, timeout=10).read().decode()
            elif what == "variable":
                body = os.environ[rest]
            elif what == "caller":
                body = headers.get("x-forwarded-client-cert", "anonymous")
            elif what == "slow":
                time.sleep(0.1)
            head = f"HTTP/1.1 200 OK\\r\\ncontent-length: {len(body)}"
            self.wfile.write(f"{head}\\r\\n\\r\\n{body}".encode())

class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

Server((host, int(os.environ["PORT"])), Handler).serve_forever(None)
"""
"""Arguments: NAME [HOST]. Listens on $HOST:$PORT and responds to /call/URL with the body of that
URL. It avoids `http.server`, whose import would triple its startup time."""


class Agent:
    """A `kvstore agent run` process. Its log and the application's output go to files."""

    subcommand: tuple[str, ...] = ("agent", "run")
    before: tuple[str, ...] = ()
    """Command prefix, for example to run the agent in another namespace."""
    variables: Mapping[str, str] = {}
    """Additional environment variables."""

    def __init__(self, directory: Path, endpoints: str, *flags: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self._log = directory / "agent.log"
        self._out = directory / "agent.out"
        command = [*self.before, sys.executable, "-m", "kvstore.cli.main", *self.subcommand]
        with self._log.open("ab") as log, self._out.open("ab") as out:
            self.process = subprocess.Popen(
                [*command, f"--endpoints={endpoints}", "--command-timeout=2s", *flags],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=log,
                cwd=directory,
                env=environment(**self.variables),
            )

    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def output(self) -> str:
        return self._out.read_text(errors="replace")

    def send(self, number: int) -> None:
        self.process.send_signal(number)

    def stop(self, number: int = signal.SIGTERM, timeout_s: float = 20.0) -> int:
        """Signals the agent to stop and returns its exit code."""
        self.send(number)
        return self.wait(timeout_s)

    def wait(self, timeout_s: float = 20.0) -> int:
        try:
            return self.process.wait(within_s(timeout_s))
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the agent did not exit:\n{self.log()}") from None

    def close(self) -> None:
        """Kills the agent, which also terminates its application."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()


class ContainersAgent(Agent):
    """A `kvstore agent containers` process."""

    subcommand = ("agent", "containers")


class GatewayAgent(Agent):
    """A `kvstore gateway run` process."""

    subcommand = ("gateway", "run")


def is_alive(pid: int) -> bool:
    """Returns whether the process exists and is not a zombie."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state not in "ZX"
