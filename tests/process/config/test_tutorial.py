"""Runs the tutorial "Configuration as code" as a user who has only its prefix."""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import replace

import pytest

from tests.support.builds import ROOT
from tests.support.documentation.pages import Page
from tests.support.documentation.terminals import Terminals
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(180)]

FINGERPRINT = re.compile(r"--if-unchanged \w+")


def test_tutorial(shop, tmp_path):
    page = Page(ROOT / "docs/tutorials/configuration.md")
    (tmp_path / "shop.yaml").write_text(re.search(r"```yaml\n(.*?)```", page.text, re.S)[1])
    with closing(Terminals(tmp_path)) as terminals:
        terminals.environment["KVSTORE_ENDPOINTS"] = shop.server.endpoint
        terminals.environment["KVSTORE_TOKEN"] = shop.token
        for command in page.before("kvstore service on-change"):
            terminals.run(command)
        application = terminals.begin(page.take("kvstore service on-change"))

        def wait_for_starts(*hosts):
            expected = [f"using {each} with a pool of 10" for each in hosts]
            until(lambda: re.findall("using db.*", application.text()) == expected, str(hosts), 30)

        wait_for_starts("db1")
        diff = [terminals.run(each) for each in page.before("kvstore config apply")][-1]
        apply = page.take("kvstore config apply")
        typed = FINGERPRINT.sub(FINGERPRINT.search(diff)[0], apply.text)
        terminals.run(replace(apply, text=typed))
        wait_for_starts("db1", "db2")
        for command in page.rest():
            terminals.run(command)
        wait_for_starts("db1", "db2", "db1")
