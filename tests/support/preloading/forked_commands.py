"""Runs many `kvstore` commands in forks of one interpreter, whose environment the test chooses.

Standard input has a JSON list of [arguments, text]. A command is interrupted once it has printed
its text, if it has one. Standard output gets a JSON line [exit code, output] for each command.
"""

import json
import os
import signal
import sys

import click

from kvstore.cli.main import cli, main


def leaves(command=cli, path=()):
    """Yields the words that select each command, and imports all of them."""
    if not isinstance(command, click.Group):
        yield path
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        if not (each := command.get_command(context, name)).hidden:
            yield from leaves(each, (*path, name))


def run(arguments, text):
    ours, theirs = os.pipe()
    if not (pid := os.fork()):
        os.dup2(os.open("input", os.O_RDONLY), 0)
        os.dup2(theirs, 1)
        os.dup2(theirs, 2)
        sys.argv[1:] = arguments
        signal.alarm(60)  # a command that hangs fails with its output
        main()
    os.close(theirs)
    output, is_interrupted = "", False
    with open(ours, errors="replace") as lines:
        for line in lines:
            output += line
            if text and text in line and not is_interrupted:
                os.kill(pid, signal.SIGTERM)
                is_interrupted = True
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), output


if __name__ == "__main__":
    list(leaves())
    for each in json.load(sys.stdin):
        print(json.dumps(run(*each)), flush=True)
