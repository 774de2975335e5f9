"""An extension's HTTP listener is closed unless it declares otherwise."""

from dataclasses import FrozenInstanceError
from unittest.mock import Mock

import pytest

from kvstore.api.additions import Additions
from kvstore.api.authenticated_api import Access, AuthenticatedApi, Route
from kvstore.api.serve import ServeApi
from kvstore.base.network.origins import OriginPolicy
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.authentication import needs_login
from kvstore.frontends.http.cross_origin import application_of
from kvstore.frontends.http.http_api import HttpApi
from kvstore.frontends.http.response import (
    Response,
)
from tests.support.event_loops import in_real_time, on_loop
from tests.support.in_process.frontends import http_frontends
from tests.unit.extensions.eureka.test_logins import QUICK, basic, two_users
from tests.unit.frontends.test_cross_origin import PAGE


class Greetings(AuthenticatedApi):
    """Makes no check of its own, and declares only that /open is open."""

    def _route(self, request):
        return Route(self._greet, Access.OPEN) if request.path == "/open" else Route(self._greet)

    async def _greet(self, client):
        return Response(body=b"hello " + await client.body(2**20))

    def _error_response(self, _request, error):
        if isinstance(error, ApiError):
            return Response(status=error.status)
        return Response(status=401 if needs_login(error) else 400)


def greetings(context):
    return Greetings(context).application()


@on_loop
async def test_a_route_without_a_declaration_is_closed(tmp_path):
    policy = OriginPolicy(hosts=["127.0.0.1"])
    async with http_frontends(tmp_path, greetings, logins=QUICK, origin_policy=policy) as member:
        assert (await member.put("/", data="you")).text == "hello you"
        for path in ("/", "/open"):
            assert (await member.get(path, headers={"Host": "other.example"})).status == 421
            assert (await member.put(path, headers=PAGE)).status == 403

        await two_users(member)
        for headers in ({}, basic("pay", "wrong"), {"Authorization": "Bearer wrong"}):
            for method in ("GET", "PUT", "OPTIONS"):
                assert (await member.request(method, "/", headers=headers)).status == 401
            assert (await member.put("/open", data="you", headers=headers)).text == "hello you"
        large = b"x" * 2**19
        assert (await member.put("/open", data=large)).status == 400
        assert (await member.put("/", data=large, headers=basic("pay", "pay"))).status == 200


class Unchecked(HttpApi):
    async def _respond(self, _request):
        return Response()

    def _error_response(self, _request, _error):
        return None


@pytest.mark.parametrize(
    "make_app",
    [lambda: Application(Unchecked().handle), lambda: application_of(Unchecked(), OriginPolicy())],
)
@in_real_time("modules are imported in a thread")
async def test_a_listener_without_authentication_does_not_start(make_app):
    async def open_application():
        return make_app()

    additions = Additions()
    ServeApi(Mock(), Mock(), additions, Mock(), OriginPolicy()).http_api("hello", open_application)
    (serving,) = additions.while_serving
    with pytest.raises(TypeError, match=r"--listen-hello: .* does not authenticate requests"):
        async with serving:
            pass


def test_a_route_cannot_be_added_outside_the_api():
    api = Unchecked()
    with pytest.raises(FrozenInstanceError):
        application_of(api, OriginPolicy()).handler = api.handle
