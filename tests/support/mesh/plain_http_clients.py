"""HTTP clients in several languages that fetch a URL and are unaware of the mesh."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ("PYTHON", "programs")

_C = r"""
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int main(int count, char **words) {
  struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
  char text[4096], *host = words[1] + 7, *path = strchr(host, '/'), *port = strchr(host, ':');
  int size, made;
  *path++ = 0;
  sprintf(text, "GET /%s HTTP/1.0\r\nHost: %s\r\n\r\n", path, host);
  if (port) *port++ = 0;
  if (getaddrinfo(host, port ? port : "80", &hints, &found)) return 2;
  made = socket(found->ai_family, SOCK_STREAM, 0);
  if (connect(made, found->ai_addr, found->ai_addrlen)) return 3;
  write(made, text, strlen(text));
  while ((size = read(made, text, sizeof text)) > 0) fwrite(text, 1, size, stdout);
  return 0;
}
"""
_PYTHON = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())"
_PERL = "use HTTP::Tiny; print HTTP::Tiny->new->get($ARGV[0])->{content}"
_NODE = "fetch(process.argv[1]).then(it => it.text()).then(console.log)"
_JAVA = """
void main(String[] words) throws IOException {
  IO.println(new String(URI.create(words[0]).toURL().openStream().readAllBytes()));
}
"""
_GO = """
package main
import ("io"; "net/http"; "os")
func main() {
  answer, problem := http.Get(os.Args[1])
  if problem != nil { panic(problem) }
  io.Copy(os.Stdout, answer.Body)
}
"""


def _build_c(directory: Path) -> list[str]:
    source, program = directory / "ask.c", directory / "ask-c"
    source.write_text(_C)
    subprocess.run(["gcc", "-w", "-o", program, source], check=True)
    return [str(program)]


def _build_go(directory: Path) -> list[str]:
    source, program = directory / "ask.go", directory / "ask-go"
    source.write_text(_GO)
    subprocess.run(["go", "build", "-o", program, source], check=True, cwd=directory)
    return [str(program)]


def _write_java(directory: Path) -> list[str]:
    source = directory / "Ask.java"
    source.write_text(_JAVA)
    return ["java", str(source)]


class _Language(NamedTuple):
    make: Callable[[Path], list[str]]
    """Builds the client in a directory and returns its command, to which a URL is appended."""
    needs: tuple[str, ...]
    """A command that succeeds if the language and the required libraries are installed."""


PYTHON = [sys.executable, "-c", _PYTHON]
_ALL: Final = {
    "python": _Language(lambda _: PYTHON, (sys.executable, "-V")),
    "C": _Language(_build_c, ("gcc", "--version")),
    "perl": _Language(lambda _: ["perl", "-e", _PERL], ("perl", "-MHTTP::Tiny", "-e1")),
    "curl": _Language(lambda _: ["curl", "-sS"], ("curl", "--version")),
    "node": _Language(lambda _: ["node", "-e", _NODE], ("node", "-e", "fetch")),
    "java": _Language(_write_java, ("javac", "-version")),
    "go": _Language(_build_go, ("go", "version")),
}


def programs(directory: Path) -> dict[str, list[str]]:
    """Builds a client in each installed language and returns the commands by language."""
    return {name: each.make(directory) for name, each in _ALL.items() if _works(each.needs)}


def _works(command: tuple[str, ...]) -> bool:
    found = shutil.which(command[0])
    return bool(found) and not subprocess.run(command, capture_output=True).returncode
