"""The statuses with which Eureka's clients decide whether to try another member."""

from __future__ import annotations

from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.extensions.eureka.response import to_api_error


def test_overloaded_member_sends_clients_elsewhere_but_a_rate_limit_does_not():
    assert to_api_error(TOO_MANY_REQUESTS).status == 503
    assert to_api_error(TOO_MANY_REQUESTS.with_detail("user a exceeds its quota")).status == 429
