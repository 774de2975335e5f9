"""The Get, Lint and Explain RPCs of the Mesh service."""

from __future__ import annotations

import difflib
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from kvstore.base.fair_threads import Turns
from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.documents import Documents
from kvstore.doors.grpc.proxies import Proxies
from kvstore.doors.grpc.services import mesh_messages as messages
from kvstore.doors.grpc.services.mesh_later_kinds import without_denied
from kvstore.doors.grpc.services.mesh_rights import (
    Keys,
    Readable,
    keys_of,
    keys_of_service,
    no_document,
    permit_reading,
    readable_by,
)
from kvstore.doors.grpc.services.mesh_status import MeshStatus
from kvstore.errors import Code, EtcdError
from kvstore.mesh.applying import Loaded, load, warnings
from kvstore.mesh.book import Edition
from kvstore.mesh.envoy.names import INBOUND
from kvstore.mesh.explain import Explanation, Finding, explain
from kvstore.mesh.explain.wording import subject_words
from kvstore.mesh.kinds import kind_of
from kvstore.mesh.lint import Advice, Target, check, unsupported
from kvstore.mesh.lint.advice import listed
from kvstore.mesh.model import AnyDocument
from kvstore.mesh.names import DocumentName, Scope, document_key
from kvstore.mesh.proxies import Proxy
from kvstore.mesh.reading import Problem
from kvstore.model.names import DEFAULT_NAMESPACE, Invalid, ServiceName, check_label
from kvstore.pb import mesh_pb2 as pb
from kvstore.registry.catalog import Catalog
from kvstore.registry.catalog_tables import Stored
from kvstore.store.node.users import Users

__all__ = ("MeshQuestions",)


class MeshQuestions:
    """Serves queries from this member's local state, even without a quorum."""

    def __init__(
        self,
        users: Users,
        catalog: Catalog,
        documents: Documents,
        proxies: Proxies,
        threads: Turns,
    ) -> None:
        self._users = users
        self._catalog = catalog
        self._documents = documents
        self._proxies = proxies
        self._threads = threads
        self._status = MeshStatus(users, catalog, proxies.gateway_acks, threads)

    # ---- get -----------------------------------------------------------------------------------

    async def get(self, request: pb.GetRequest, call: Call) -> pb.GetResponse:
        """Returns the readable resources that match the request."""
        kind = kind_of(request.kind) if request.kind else None
        if request.name and kind is None:
            raise Invalid(
                f"missing resource kind for {request.name!r:.100}; for example: vs "
                f"{request.name:.100}"
            )
        namespace = request.namespace and check_label(request.namespace, "namespace")
        edition = await self._documents.edition()
        permit_reading(self._users, call.asker, keys_of(kind, namespace, request.name))
        by_key = dict(self._catalog.documents.by_key)
        stored = {key: by_key[key] for key in self._users.readable(call.asker, by_key)}
        wanted = kind or "", namespace, request.name
        found = await self._threads.run(lambda: list(_documents(stored, edition, wanted)))
        if request.name and not found:
            assert kind
            key = document_key(kind, DocumentName(namespace or DEFAULT_NAMESPACE, request.name))
            title = "" if namespace else f"{kind} {request.name} in any namespace"
            raise no_document(self._users, call.asker, self._catalog, key, title)
        if request.with_status:
            await self._status.add(found, edition, by_key, call.asker)
        return pb.GetResponse(revision=self._catalog.revision, documents=found)

    # ---- lint ----------------------------------------------------------------------------------

    async def lint(self, request: pb.LintRequest, call: Call) -> pb.LintResponse:
        """Checks the given manifests, or the stored resources if there are none."""
        if request.files:
            scope = Scope(messages.namespace_of(request.namespace), self._documents.domain)
            files = messages.files_of(request.files)
            loaded = await self._threads.run(partial(load, files, scope))
            auth = self._users.state
            rights = auth.rights(call.asker) if auth.enabled else None
            loaded = without_denied(loaded, rights, {}, writes=False)
            keys: Keys = [(each.document.key, b"") for each in loaded.documents]
        else:
            loaded = Loaded((), ())
            namespace = request.namespace and check_label(request.namespace, "namespace")
            keys = keys_of(None, namespace, "")
        seen = await readable_by(self._catalog, self._documents, self._users, call.asker)
        permit_reading(self._users, call.asker, keys)
        find = (
            partial(_of_files, loaded) if request.files else partial(_in_force, request.namespace)
        )
        looked_at, problems = await self._threads.run(lambda: find(seen))
        everybody = await self._proxies.everywhere()
        return pb.LintResponse(
            problems=problems,
            documents=looked_at,
            unread=seen.unread,
            connected=sorted({_target_of(each) for each in everybody.proxies}),
            knows_connected=True,
        )

    # ---- explain -------------------------------------------------------------------------------

    async def explain(self, request: pb.ExplainRequest, call: Call) -> pb.ExplainResponse:
        """Explains which configuration applies to a caller's requests to a service."""
        namespace = messages.namespace_of(request.namespace)
        concrete = messages.concrete_request(request, time.time())
        seen = await readable_by(self._catalog, self._documents, self._users, call.asker)
        everybody = await self._proxies.everywhere()
        sidecars = {each.name for each in everybody.proxies}
        found = await self._threads.run(
            lambda: explain(
                seen.world(), request.service, namespace, request.caller, sidecars, concrete
            )
        )
        if found.service:
            permit_reading(self._users, call.asker, keys_of_service(found.service))
        if not found.is_known:
            raise _unknown(found, seen)
        callers: list[Proxy] = []
        if found.service:
            fleet = await self._proxies.everywhere(found.service)
            callers = [each for each in fleet.proxies if _is_of(each, found.caller)]
        # A host that is not in the registry has no sidecar.
        own = [each for each in everybody.proxies if found.service and _is_of(each, found.service)]
        in_front = [each for each in map(_in_front, own) if each.refused]
        proxies = [*map(_about_taken, callers), *in_front]
        more = _of_proxies(callers, proxies)
        response: pb.ExplainResponse = messages.explanation(found, proxies, more)
        response.silent_members.extend(everybody.silent_members)
        response.unread = seen.unread
        return response


def _documents(
    stored: Mapping[bytes, Stored], edition: Edition, wanted: tuple[str, str, str]
) -> Iterator[Any]:
    """Yields the resources that match a kind, namespace and name. An empty filter matches
    everything."""
    documents = {each.key: each for each in edition.policies.documents}
    for key in sorted(stored):
        name = _name(key)
        own = (name.kind, name.namespace, name.name)
        if all(each in ("", there) for each, there in zip(wanted, own, strict=True)):
            document = documents.get(key)
            yield pb.Document(
                name=name,
                value=stored[key].value,
                subject=subject_words(document) if document else "",
                problem=edition.problems.get(key, ""),
                create_revision=stored[key].created,
                mod_revision=stored[key].revision,
                generation=stored[key].version,
            )


def _name(key: bytes) -> Any:
    """Returns a resource's name, or the raw key if it is invalid, because clients can write
    arbitrary keys under the prefix."""
    try:
        return messages.name_of_key(key)
    except Invalid:
        return pb.DocumentName(name=key.decode(errors="replace"))


# ---- lint ---------------------------------------------------------------------------------------


def _of_files(loaded: Loaded, seen: Readable) -> tuple[int, list[Any]]:
    """Lints manifests. Resources that fail validation are not checked further."""
    told = [each for each in loaded.problems if not each.is_warning or not each.document]
    told += warnings(loaded.documents, seen.documents, seen.views(), seen.domain)
    found = [messages.problem_message(each) for each in told]
    for written in loaded.documents:
        found += _losses(written.document, written.source)
    return len(loaded.documents), _by_document(found)


def _in_force(namespace: str, seen: Readable) -> tuple[int, list[Any]]:
    """Lints the stored resources of one namespace, or of all if `namespace` is empty."""
    documents = [each for each in seen.documents if namespace in ("", each.name.namespace)]
    keys = {each.key for each in documents}
    found = [
        messages.problem_message(Problem("", 0, it.field, it.text, True, str(it.document)))
        for it in check(seen.documents, seen.views(), seen.domain)
        if it.document.key in keys
    ]
    for document in documents:
        found += _losses(document, "")
    return len(documents), _by_document(found)


def _target_of(proxy: Proxy) -> Target:
    """Classifies a proxy as Envoy or proxyless gRPC by its user agent."""
    return Target.GRPC if proxy.agent.lower().startswith("grpc") else Target.ENVOY


def _losses(document: AnyDocument, source: str) -> Iterator[Any]:
    """Yields a warning for each part of a resource that some kind of client does not support."""
    for target in Target:
        for remark in unsupported(document, target):
            advice = Advice(document, *remark)
            problem = Problem(source, advice.line, *remark, True, str(document))
            yield messages.problem_message(problem, target)


def _by_document(problems: list[Any]) -> list[Any]:
    """Groups problems by resource, in order of each resource's first problem."""
    order: dict[bytes, int] = {}
    for each in problems:
        order.setdefault(each.document.SerializeToString(), len(order))
    return sorted(problems, key=lambda it: order[it.document.SerializeToString()])


# ---- explanations -------------------------------------------------------------------------------


def _unknown(found: Explanation, seen: Readable) -> EtcdError:
    """Returns the error for an unknown service, suggesting a similar name."""
    known = [f"{each.service}.{each.namespace}" for each in seen.services]
    near = difflib.get_close_matches(found.host, known, 1)
    hint = f"; did you mean {near[0]}?" if near else ""
    return EtcdError(
        Code.NOT_FOUND,
        f"mesh: {found.host} has no registered instances and no mesh resources{hint}",
    )


def _is_of(proxy: Proxy, service: ServiceName | None) -> bool:
    """Returns whether a proxy belongs to an instance of `service`. None matches any service."""
    return service is None or proxy.name.startswith(f"{service}/")


def _about_taken(proxy: Proxy) -> Proxy:
    """Drops the proxy's NACKs that concern other services."""
    names = {(each.kind, each.name) for each in proxy.taken}
    refused = (each for each in proxy.refused if (each.kind, each.name) in names)
    return proxy._replace(refused=tuple(refused))


def _in_front(proxy: Proxy) -> Proxy:
    """Keeps only the proxy's NACKs that concern inbound traffic."""
    refused = (each for each in proxy.refused if each.name.startswith(f"{INBOUND}|"))
    return proxy._replace(taken=(), refused=tuple(refused))


def _of_proxies(callers: Sequence[Proxy], proxies: Iterable[Proxy]) -> Iterator[Finding]:
    """Reports how many callers have the latest configuration, and what proxies have rejected."""
    if callers:
        newest = sum(all(it.is_newest for it in each.taken) for each in callers)
        text = f"{newest} of {len(callers)} callers have the latest configuration"
        yield Finding("proxies", newest == len(callers), text)
    for each in proxies:
        for refused in each.refused:
            made = f", generated from {listed(refused.documents)}," if refused.documents else ""
            what = f"{refused.kind} ({refused.name}){made}"
            text = (
                f"{each.name} rejected {what} and kept its previous configuration: {refused.text}"
            )
            yield Finding("proxies", False, text)
