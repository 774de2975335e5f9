"""The page about all fields. The model, the tables and the page must agree."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from kvstore.mesh import documentation
from kvstore.mesh.documentation import messages
from kvstore.mesh.gateway_api import documentation as gateway_api_page
from kvstore.mesh.gateway_api import schema as gateway_api
from kvstore.mesh.model import Kind
from kvstore.mesh.reading import SCHEMA

DOCS = Path(__file__).resolve().parents[3] / "docs" / "reference"
PAGES = {
    "mesh-resources": (documentation, [kind for kind in Kind if kind not in gateway_api.SCHEMA]),
    "gateway-api": (gateway_api_page, [*gateway_api.SCHEMA]),
}
ELSEWHERE = {
    "HttpMatch": {"claims", "without_claims"},  # this one is among `headers`
    "Target": {"headers"},  # connections have none
    "StreamMatch": {"sni_hosts"},  # connections have these only if they are encrypted
    "Headers": {"host"},  # this one is among the headers to set
    "AuthorizationPolicy": {"dry_run"},  # this one is an annotation
    "Redirect": {"replaces_port"},  # only the Gateway API wants it
    "ClientTls": {"ca_credential_name"},  # the same
}


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_what_the_tables_say(name: str, tmp_path: Path) -> None:
    module, _ = PAGES[name]
    module.main([str(tmp_path / "page")])
    assert (tmp_path / "page").read_text() == module.markdown()
    assert (DOCS / f"{name}.md").read_text() == module.markdown(), (
        f"run: python -m {module.__name__} docs/reference/{name}.md"
    )


@pytest.mark.parametrize("name", PAGES)
def test_no_field_is_left_out(name: str) -> None:
    module, kinds = PAGES[name]
    page = module.markdown()
    names = {field.name for kind in kinds for it in messages(SCHEMA[kind]) for field in it.fields}
    assert [name for name in names if f".{name}`" not in page and f"`{name}`" not in page] == []


@pytest.mark.parametrize("name", PAGES)
def test_one_title_means_one_table(name: str) -> None:
    seen: dict[str, list[str]] = {}
    for kind in PAGES[name][1]:
        for message in messages(SCHEMA[kind]):
            fields = [each.name for each in message.fields]
            assert seen.setdefault(message.title, fields) == fields


@pytest.mark.parametrize("kind", Kind)
def test_every_field_of_the_model_can_be_written(kind: Kind) -> None:
    for message in messages(SCHEMA[kind]):
        if dataclasses.is_dataclass(message.make):
            wanted = {each.name for each in dataclasses.fields(message.make)}
            written = {each.into for each in message.fields if not (each.refused or each.idle)}
            assert written <= wanted
            assert wanted - written <= ELSEWHERE.get(message.make.__name__, set())
