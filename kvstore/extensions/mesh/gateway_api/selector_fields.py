"""Schema of the namespace selectors for routes and ListenerSets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvstore.extensions.mesh.gateway_api.values import Expression, From, Namespaces
from kvstore.extensions.mesh.schema.fields import Field, FieldError, ListOf, MapOf, Message, Scalar
from kvstore.extensions.mesh.schema.scalars import TEXT, choice

__all__ = ("namespaces_message",)


def _expression(key: str, operator: str, values: tuple[str, ...] = ()) -> Expression:
    if bool(values) is (operator in _PRESENCE):
        raise FieldError(
            "values",
            f"{operator} requires {'an empty' if values else 'a non-empty'} list of values",
        )
    return Expression(operator in ("In", "Exists"), values, key)


_PRESENCE: Final = ("Exists", "DoesNotExist")


def _selector(
    match_labels: Mapping[str, str] | None = None, expressions: tuple[Expression, ...] = ()
) -> tuple[Expression, ...]:
    own = [Expression(True, (value,), key) for key, value in (match_labels or {}).items()]
    return (*own, *expressions)


_LABEL_VALUE: Final = Scalar("string", lambda place, _: place.text())
_SELECTOR: Final = Message(
    "LabelSelector",
    "Selects namespaces by [their labels](#namespace-selectors).",
    _selector,
    (
        Field("matchLabels", MapOf(_LABEL_VALUE, str, "label"), "required labels"),
        Field(
            "matchExpressions",
            ListOf(
                Message(
                    "LabelSelectorRequirement",
                    "",
                    _expression,
                    (
                        Field("key", TEXT, "the label", required=True),
                        Field(
                            "operator",
                            choice({each: each for each in ("In", "NotIn", *_PRESENCE)}),
                            "comparison",
                            required=True,
                        ),
                        Field("values", ListOf(_LABEL_VALUE), "for `In` and `NotIn`"),
                    ),
                )
            ),
            "further requirements; all must be met",
            "expressions",
        ),
    ),
)


def namespaces_message(title: str, default: From) -> Message:
    """Returns the fields of `allowedRoutes.namespaces` or `allowedListeners.namespaces`."""

    def make(how: From = default, selector: tuple[Expression, ...] | None = None) -> Namespaces:
        if (how is From.SELECTOR) is (selector is None):
            raise FieldError("from", "from: Selector and selector must be set together")
        return Namespaces(how, selector or ())

    return Message(
        title,
        "",
        make,
        (
            Field("from", choice(From), f"default `{default}`", "how"),
            Field("selector", _SELECTOR, "for `Selector`"),
        ),
    )
