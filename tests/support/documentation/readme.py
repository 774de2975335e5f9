"""Follows the README's examples."""

from __future__ import annotations

from dataclasses import replace

from tests.support.documentation.pages import Page
from tests.support.documentation.terminals import Terminals


def follow_examples(page: Page, terminals: Terminals) -> None:
    """Runs the commands up to the leader's failure, and checks their output."""
    terminals.run(page.take("export PATH"))
    instance = terminals.begin(page.take("kvstore service register")).expect_output()
    # The page shows the watch's later events below the command that causes them.
    shown, kill = page.take("kvstore service watch"), page.take("kill -9 %1")
    assert shown.output and kill.output
    watch = terminals.begin(replace(shown, output=shown.output + kill.output))
    watch.expect_output(len(shown.output))
    instance.kill()
    watch.expect_output()

    others = page.before("")
    for words in ("put", "get", "watch"):
        assert any(each.starts_with(f"kvstore {words} ") for each in others), words
    for command in others:
        terminals.play(command)
