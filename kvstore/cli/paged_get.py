"""`get --stream`: reads a range of any size in pages, which works with every version of etcd."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvstore import client
from kvstore.cli.context import Session
from kvstore.cli.exits import bad_args
from kvstore.client.enums import SortOrder, SortTarget
from kvstore.client.errors import KvError
from kvstore.client.limits import SCAN_PAGE
from kvstore.client.paging import smaller_page

_FILTERS = ("min_create_revision", "max_create_revision", "min_mod_revision", "max_mod_revision")


def read_pages(session: Session, key: bytes, arguments: dict[str, Any]) -> Iterator[Any]:
    """Yields the responses that make up a range. All are of the same revision."""
    if (
        arguments["sort_order"] is SortOrder.DESCEND
        or arguments["sort_target"] is not SortTarget.KEY
    ):
        raise bad_args("`--stream` reads in ascending key order; remove `--order` and `--sort-by`")
    if any(arguments[name] for name in _FILTERS):
        raise bad_args(
            "`--stream` cannot filter by revision; remove the `--min-` and `--max-` flags"
        )
    operation = client.operations.range(key, **arguments)
    request, limit, received = operation.request, arguments["limit"], 0
    page_size = SCAN_PAGE
    while True:
        request.limit = min(page_size, limit - received) if limit > 0 else page_size
        try:
            page = session.call(operation)
        except KvError as error:
            page_size = smaller_page(request.limit, error)
            continue
        received += len(page.kvs)
        yield page
        if not (page.more and page.kvs) or received == limit:
            return
        request.key = page.kvs[-1].key + b"\0"
        if request.revision <= 0:
            request.revision = page.header.revision


def merge_pages(pages: Iterator[Any]) -> Any:
    """Returns the response that a single request would have had."""
    response = next(pages)
    for page in pages:
        response.kvs.extend(page.kvs)
        response.more = page.more
    return response
