"""The commands in docs/reference/http-api.md, run in order, print the documented output."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

from tests.support.builds import ROOT
from tests.support.pages import Page
from tests.support.site import site
from tests.support.tools import require
from tests.unit.store.node.on_loop import on_loop

MANUAL = ROOT / "docs/reference/http-api.md"
THERE = "http://127.0.0.1:2381"


async def typed(script: str) -> str:
    """Runs a shell script and returns its output."""
    shell = await asyncio.create_subprocess_exec(
        "sh", "-c", script, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    async with asyncio.timeout(20):
        said, _ = await shell.communicate()
    return said.decode()


def pattern(shown: str) -> str:
    """Converts documented output to a regular expression in which … and revisions are wildcards."""
    text = re.escape(shown).replace("…", ".*")
    return re.sub(r'(?<=revision":)\d+|(?<=id:\\ )\d+', r"\\d+", text)


@on_loop
async def test_the_commands_print_what_the_manual_shows(tmp_path: Path) -> None:
    require("curl")
    async with site(tmp_path) as opened:
        variable, *commands = Page(MANUAL).rest()
        api = variable.typed.replace(THERE, opened.urls["a"])
        revision = ""
        for command in commands:
            script = command.typed
            if "If-Match" in script:  # the documented revision assumes a new cluster
                script = re.sub(r'(?<=If-Match: ")\d+', revision, script)
            if "/events?" in script:
                register = commands[0].typed
                put = "curl -s -X PUT $API/keys/app/color -d blue"
                changes = f"{{ {register}; sleep 0.5; {put}; }} > /dev/null"
                script = f"{script} -m 2 & sleep 0.5; {changes}; wait"
            said = await typed(f"{api}\n{script}")
            if told := re.match(r'\{"revision":(\d+)', said):
                revision = told[1]
            shown = "\n".join(command.said or ())
            printed = "\n".join(line for line in said.splitlines() if line)
            assert re.match(pattern(shown), printed, re.S), f"{command.place}\n{said}"
