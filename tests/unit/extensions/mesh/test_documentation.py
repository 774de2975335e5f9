"""Checks that the model, the schema tables and the reference pages agree."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from kvstore.extensions.mesh import documentation
from kvstore.extensions.mesh.documentation import messages
from kvstore.extensions.mesh.gateway_api import documentation as gateway_api_page
from kvstore.extensions.mesh.gateway_api import schema as gateway_api
from kvstore.extensions.mesh.manifests.parser import SCHEMA
from kvstore.extensions.mesh.resources.model import Kind

DOCS = Path(__file__).resolve().parents[4] / "docs" / "reference"
PAGES = {
    DOCS / "mesh-resources.md": (
        documentation,
        [it for it in Kind if it not in gateway_api.SCHEMA],
    ),
    DOCS / "gateway-api.md": (gateway_api_page, [*gateway_api.SCHEMA]),
}
SET_INDIRECTLY = {
    "Gateway": {"namespaces"},
    "HttpMatch": {"claims", "without_claims"},  # set through `headers`
    "Target": {"headers"},  # TCP and TLS targets have none
    "StreamMatch": {"sni_hosts"},  # only TLS matches have these
    "Headers": {"host"},  # set through the request headers
    "AuthorizationPolicy": {"dry_run"},  # set through an annotation
    "Route": {"annotations", "hostnames"},  # from the metadata; TCP and UDP have no hostnames
    "Redirect": {"replaces_port"},  # used only by the Gateway API
    "ClientTls": {"ca_credential_name"},  # used only by the Gateway API
}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.stem)
def test_reference_page_is_current(path: Path, tmp_path: Path) -> None:
    module, _ = PAGES[path]
    module.main([str(tmp_path / "page")])
    assert (tmp_path / "page").read_text() == module.markdown()
    assert path.read_text() == module.markdown(), (
        f"run: python -m {module.__name__} docs/reference/{path.name}"
    )


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.stem)
def test_every_field_is_documented(path: Path) -> None:
    module, kinds = PAGES[path]
    page = module.markdown()
    names = {field.name for kind in kinds for it in messages(SCHEMA[kind]) for field in it.fields}
    assert [name for name in names if f".{name}`" not in page and f"`{name}`" not in page] == []


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.stem)
def test_type_titles_are_unambiguous(path: Path) -> None:
    seen: dict[str, list[str]] = {}
    for kind in PAGES[path][1]:
        for message in messages(SCHEMA[kind]):
            fields = [each.name for each in message.fields]
            assert seen.setdefault(message.title, fields) == fields


@pytest.mark.parametrize("kind", Kind)
def test_every_model_attribute_has_a_schema_field(kind: Kind) -> None:
    for message in messages(SCHEMA[kind]):
        if dataclasses.is_dataclass(message.build):
            attributes = {each.name for each in dataclasses.fields(message.build)}
            written = {
                each.into for each in message.fields if not (each.unsupported or each.ignored)
            }
            assert written <= attributes
            assert attributes - written <= SET_INDIRECTLY.get(message.build.__name__, set())
