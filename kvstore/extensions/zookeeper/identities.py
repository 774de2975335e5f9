"""Derives a client's identities for ACLs from its credentials. Does no I/O.

They come from digest credentials, from SASL DIGEST-MD5 (RFC 2831) with the users of a JAAS file,
and from the subject of a client certificate. No error message contains a password.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
import secrets
from collections.abc import Iterator, Mapping
from typing import Final

_NO_KERBEROS: Final = "Kerberos (GSSAPI) is not supported; use DIGEST-MD5 or client certificates"


def digest_id(credentials: bytes) -> str:
    """Returns the ID in the `digest` scheme for USER:PASSWORD."""
    text = credentials.decode("utf-8", "replace")
    digest = hashlib.sha1(text.encode(), usedforsecurity=False).digest()
    return f"{text.partition(':')[0]}:{base64.b64encode(digest).decode()}"


# ---- JAAS files ---------------------------------------------------------------------------------

_JAAS_TOKEN: Final = re.compile(
    r'\s+|//[^\n]*|/\*.*?\*/|(?P<word>"(?:\\.|[^"\\\n])*"|[\w$.*-]+)|(?P<symbol>.)', re.DOTALL
)
_JAAS_GRAMMAR: Final = {
    "a section": {"word": "{"},
    "{": {"{": "a login module"},
    "a login module": {"word": "a control flag", "}": ";"},
    "a control flag": {"word": "an option or ;"},
    "an option or ;": {"word": "=", ";": "a login module"},
    "=": {"=": "a quoted value"},
    "a quoted value": {"word": "an option or ;"},
    ";": {";": "a section"},
}
"""For each expected element, the tokens that are valid and what is expected after them."""
_JAAS_ESCAPE: Final = re.compile(r"\\(?:([0-3][0-7]{2}|[0-7]{1,2})|(.))", re.DOTALL)
_CONTROL_CHARACTERS: Final = str.maketrans("abfnrtv", "\a\b\f\n\r\t\v")


def jaas_users(text: str) -> dict[str, str]:
    """Returns the users and passwords of a JAAS file's Server section. Raises ValueError."""
    users: dict[str, str] = {}
    section = option = ""
    for element, word in _jaas_words(text):
        if element == "a section":
            section = word
        elif section != "Server":
            continue
        elif element == "a login module" and word.endswith("Krb5LoginModule"):
            raise ValueError(_NO_KERBEROS)
        elif element == "an option or ;":
            option = word
        elif element == "a quoted value" and option.startswith("user_"):
            if re.search(r"\$\{.*\}", word):
                raise ValueError(f"{option} refers to a Java system property; write the password")
            users[option.removeprefix("user_")] = word
    if not users:
        raise ValueError('no users found; add user_NAME="PASSWORD" to a section named Server')
    return users


def _jaas_words(text: str) -> Iterator[tuple[str, str]]:
    """Yields each word and string, after the element of the grammar that it is."""
    expected = "a section"
    for token in _JAAS_TOKEN.finditer(text):
        if token.lastgroup is None:
            continue
        following = _JAAS_GRAMMAR[expected].get(token["symbol"] or "word")
        if following is None:
            line = text.count("\n", 0, token.start()) + 1
            raise ValueError(f"line {line}: expected {expected}")
        if word := token["word"]:
            yield expected, _JAAS_ESCAPE.sub(_unescape, word[1:-1]) if word[0] == '"' else word
        expected = following
    if expected != "a section":
        raise ValueError(f"expected {expected} at the end of the file")


def _unescape(escape: re.Match[str]) -> str:
    return chr(int(escape[1], 8)) if escape[1] else escape[2].translate(_CONTROL_CHARACTERS)


# ---- SASL ---------------------------------------------------------------------------------------

_REALM: Final = b"zk-sasl-md5"
_RESPONSE_BYTES_MAX: Final = 4096
_GSSAPI_TAG: Final = b"\x60"
_DIRECTIVE: Final = re.compile(rb'[\s,]*([\w-]+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|([^\s,"]+))[\s,]*')


class SaslError(Exception):
    """A client has failed to authenticate."""


class SaslExchange:
    """The server's side of one DIGEST-MD5 authentication, without a security layer."""

    def __init__(self, passwords: Mapping[str, str]) -> None:
        self._passwords = passwords
        self._nonce = b""
        self.user = ""
        """The user that the client claims to be, if it exists. Another name may be a password."""
        self.complete = False
        """Whether the client has proved that it is `user`."""

    def respond(self, token: bytes) -> bytes:
        """Returns the response to the client's next token. Raises SaslError."""
        if token.startswith(_GSSAPI_TAG):
            raise SaslError(_NO_KERBEROS)
        if not self._passwords:
            raise SaslError(
                "SASL is not supported without --zookeeper-jaas-file; set that flag, or remove the "
                "client's JAAS configuration"
            )
        if self.complete or len(token) > _RESPONSE_BYTES_MAX:
            raise SaslError("unexpected SASL token; authenticate once, with DIGEST-MD5")
        # A first token is an attempt to resume an earlier exchange, and gets a new challenge.
        if self._nonce:
            return self._verify(_directives(token))
        self._nonce = base64.b64encode(secrets.token_bytes(30))
        return b'realm="%b",nonce="%b",charset=utf-8,algorithm=md5-sess' % (_REALM, self._nonce)

    def _verify(self, fields: Mapping[bytes, bytes]) -> bytes:
        name = fields.get(b"username", b"").decode(errors="replace")
        self.user = name if name in self._passwords else ""
        secret = name, _REALM.decode(), self._passwords.get(name, "")
        # The RFC and Java hash text as Latin-1 where possible, but kazoo always uses UTF-8.
        for encode in (_preferring_latin1, str.encode):
            key = _md5(*map(encode, secret))
            expected = self._proof(key, fields, b"AUTHENTICATE")
            if hmac.compare_digest(expected, fields.get(b"response", b"")) and self.user:
                self.complete = True
                return b"rspauth=" + self._proof(key, fields, b"")
        problem = f"wrong password for SASL user {name!r}" if self.user else "unknown SASL user"
        raise SaslError(f"{problem}; compare the client's credentials with --zookeeper-jaas-file")

    def _proof(self, key: bytes, fields: Mapping[bytes, bytes], method: bytes) -> bytes:
        """Uses this exchange's nonce, realm, URI and protection, so no other response matches."""
        cnonce = fields.get(b"cnonce", b"")
        # It is hashed, but never lets a client act as another user.
        authzid = [fields[b"authzid"]] if b"authzid" in fields else []
        session = _md5(key, self._nonce, cnonce, *authzid).hex().encode()
        target = _md5(method, b"zookeeper/" + _REALM).hex().encode()
        return _md5(session, self._nonce, b"00000001", cnonce, b"auth", target).hex().encode()


def _directives(token: bytes) -> dict[bytes, bytes]:
    fields: dict[bytes, bytes] = {}
    at = 0
    while at < len(token):
        match = _DIRECTIVE.match(token, at)
        if match is None or match[1].lower() in fields:
            raise SaslError("malformed SASL token; use the mechanism DIGEST-MD5")
        fields[match[1].lower()] = match[3] or re.sub(rb"\\(.)", rb"\1", match[2])
        at = match.end()
    return fields


def _md5(*parts: bytes) -> bytes:
    return hashlib.md5(b":".join(parts)).digest()


def _preferring_latin1(text: str) -> bytes:
    return text.encode("latin-1" if max(text, default="") <= "\xff" else "utf-8")


# ---- certificates -------------------------------------------------------------------------------

_KEYWORDS: Final = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
}
_ENCODINGS: Final = {12: "utf-8", 19: "latin-1", 20: "latin-1", 22: "latin-1", 30: "utf-16-be"}
"""By the tag of an ASN.1 string type."""
_SPECIAL: Final = re.compile(r'[,=+<>#;"\\]|\A[ \r]+|[ \r]+\Z')
_SEQUENCE_TAG: Final = 0x30


def x509_id(certificate: bytes) -> str:
    """Returns the subject of a DER certificate as Java formats it (RFC 2253). Raises ValueError.

    ACLs compare it as text. `ssl` and `cryptography` write attributes such as an email address
    differently, and do not expose the encoding that Java prints for them.
    """
    signed, *_ = _children(certificate)
    _algorithm, _issuer, _validity, subject, _key = (
        field for field in _children(signed) if field[0] == _SEQUENCE_TAG
    )
    names = ["+".join(map(_attribute, _children(each))) for each in _children(subject)]
    return ",".join(reversed(names))


def _attribute(element: bytes) -> str:
    kind, value = _children(element)
    arcs = [0]
    for byte in kind[_content(kind)]:
        arcs[-1] = arcs[-1] << 7 | byte & 0x7F
        if byte < 0x80:
            arcs.append(0)
    first = min(arcs[0] // 40, 2)
    oid = ".".join(map(str, (first, arcs[0] - 40 * first, *arcs[1:-1])))
    if oid not in _KEYWORDS or value[0] not in _ENCODINGS:
        return f"{_KEYWORDS.get(oid, oid)}=#{value.hex()}"
    text = value[_content(value)].decode(_ENCODINGS[value[0]])
    escaped = _SPECIAL.sub(lambda found: "\\" + "\\".join(found[0]), text).replace("\0", "\\00")
    return f"{_KEYWORDS[oid]}={escaped}"


def _content(data: bytes) -> slice:
    """Locates the content of the DER element at the start of `data`."""
    _tag, length = data[:2]
    start = 2 if length < 0x80 else 2 + length - 0x80
    return slice(start, start + (length if length < 0x80 else int.from_bytes(data[2:start])))


def _children(element: bytes) -> Iterator[bytes]:
    rest = element[_content(element)]
    while rest:
        end = _content(rest).stop
        yield rest[:end]
        rest = rest[end:]
