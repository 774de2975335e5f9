"""The commands in docs/reference/http-api.md, run in order, print the documented output."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.documentation.pages import Page
from tests.support.event_loops import in_real_time
from tests.support.tools import require
from tests.support.ui.site import site

pytestmark = pytest.mark.integration


MANUAL = ROOT / "docs/reference/http-api.md"
THERE = "http://127.0.0.1:2381"


async def run_shell(script: str) -> str:
    """Runs a shell script and returns its output."""
    shell = await asyncio.create_subprocess_exec(
        "sh", "-c", script, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    async with asyncio.timeout(20):
        output, _ = await shell.communicate()
    return output.decode()


def pattern(documented: str) -> str:
    """Converts documented output to a regular expression in which … and revisions are wildcards."""
    text = re.escape(documented).replace("…", ".*")
    return re.sub(r'(?<=revision":)\d+|(?<=id:\\ )\d+', r"\\d+", text)


@pytest.mark.no_pauses("curl reads the event stream for two seconds")
@in_real_time("runs curl")
async def test_the_commands_print_what_the_manual_shows(tmp_path: Path) -> None:
    require("curl")
    async with site(tmp_path) as opened:
        variable, *commands = Page(MANUAL).rest()
        api = variable.text.replace(THERE, opened.urls["a"])
        revision = ""
        for command in commands:
            script = command.text
            if "If-Match" in script:  # the documented revision assumes a new cluster
                script = re.sub(r'(?<=If-Match: ")\d+', revision, script)
            if "/events?" in script:
                register = commands[0].text
                put = "curl -s -X PUT $API/keys/app/color -d blue"
                changes = f"{{ {register}; sleep 0.5; {put}; }} > /dev/null"
                script = f"{script} -m 2 & sleep 0.5; {changes}; wait"
            output = await run_shell(f"{api}\n{script}")
            if match := re.match(r'\{"revision":(\d+)', output):
                revision = match[1]
            documented = "\n".join(command.output or ())
            printed = "\n".join(line for line in output.splitlines() if line)
            assert re.match(pattern(documented), printed, re.S), f"{command.location}\n{output}"
