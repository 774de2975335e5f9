"""The users and certificates of a secured ensemble, with the settings for ZooKeeper and kvstore."""

from __future__ import annotations

import base64
import hashlib
import re
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from tests.support.certificates import CertificateAuthority

PASSWORDS = {
    "ann": "ann-secret",
    "bob": 'a "quoted" \\ secret; // or not',
    "kafka/host@REALM": "kafka-secret",
    "zoë": "sécret",
    "super": "super-secret",
    "admin": "admin-secret",
}
"""The SASL users. `admin` is a super user."""
SUPER_CREDENTIAL = "operator:digest-secret"
SUPER_SUBJECT = "CN=admin,O=Example"
SUBJECTS = (
    "CN=ann",
    r"CN=bob,OU=Ops,O=Example\, Inc.,L=Zürich,ST=ZH,C=CH",
    r"E=a@example.com,CN=\ a=b#c\+d\ +UID=7,2.5.4.5=42,STREET=\<x\>,DC=example",
    SUPER_SUBJECT,
)
DIGEST_MD5 = "-Dzookeeper.fips-mode=false"
"""ZooKeeper 3.9 needs this JVM option for DIGEST-MD5."""
_MODULE = "org.apache.zookeeper.server.auth.DigestLoginModule required"


def digest(credential: str) -> str:
    hashed = base64.b64encode(hashlib.sha1(credential.encode()).digest()).decode()
    return f"{credential.partition(':')[0]}:{hashed}"


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


SERVER_JAAS = (
    f'QuorumServer {{ {_MODULE} user_peer="peer-secret"; }};\n'
    f'/* For clients. */ Server {{\n  {_MODULE}\n  // user_retired="retired-secret"\n'
    + "\n".join(f"  {_quoted(f'user_{user}')}={_quoted(word)}" for user, word in PASSWORDS.items())
    + ";\n};\n"
)


def sasl_response(
    challenge: bytes, user: str, password: str, authzid: str = ""
) -> tuple[bytes, bytes]:
    """Returns a client's DIGEST-MD5 response, and the proof that it expects from the server."""

    def md5(text: str) -> bytes:
        return hashlib.md5(text.encode("latin-1")).digest()

    (nonce,) = re.findall('nonce="(.*?)"', challenge.decode())
    key = md5(f"{user}:zk-sasl-md5:{password}").decode("latin-1")
    session = md5(f"{key}:{nonce}:abc" + (authzid and f":{authzid}")).hex()
    uri = "zookeeper/zk-sasl-md5"
    own, servers = (
        md5(f"{session}:{nonce}:00000001:abc:auth:{md5(f'{method}:{uri}').hex()}").hex()
        for method in ("AUTHENTICATE", "")
    )
    response = (
        f'charset=utf-8,username="{user}",realm="zk-sasl-md5",nonce="{nonce}",nc=00000001,'
        f'cnonce="abc",digest-uri="{uri}",response={own},qop=auth'
    ) + (authzid and f',authzid="{authzid}"')
    return response.encode(), f"rspauth={servers}".encode()


class Security:
    """Writes the JAAS file and the certificates to `directory`."""

    def __init__(self, directory: Path, *, require_sasl: bool = False) -> None:
        self.directory, self.require_sasl = directory, require_sasl
        self.authority = CertificateAuthority(directory, strict=True)
        self.server = self.authority.issue("server")
        self.jaas = directory / "jaas.conf"
        self.jaas.write_text(SERVER_JAAS, "utf-8")
        self.tls_ports: dict[int, int] = {}
        """The TLS port of each server, by its plaintext port."""
        self.contexts: dict[str, ssl.SSLContext] = {}
        for subject in SUBJECTS:
            name = x509.Name.from_rfc4514_string(subject, {"E": NameOID.EMAIL_ADDRESS})
            issued = self.authority.issue(subject=name)
            self.contexts[subject] = ssl.create_default_context(cafile=self.authority.file)
            self.contexts[subject].load_cert_chain(issued.cert, issued.key)

    def tls_flags(self, port: int, tls_port: int) -> list[str]:
        """Returns the flags of a member with both ports, which earlier versions also accept."""
        self.tls_ports[port] = tls_port
        return [
            f"--listen-zookeeper=127.0.0.1:{port},https://127.0.0.1:{tls_port}",
            f"--cert-file={self.server.cert}",
            f"--key-file={self.server.key}",
            f"--trusted-ca-file={self.authority.file}",
        ]

    def flags(self, port: int, tls_port: int) -> list[str]:
        return [
            *self.tls_flags(port, tls_port),
            f"--zookeeper-jaas-file={self.jaas}",
            f"--zookeeper-super-digest={digest(SUPER_CREDENTIAL)}",
            "--zookeeper-sasl-super-users=admin",
            f"--zookeeper-x509-super-user={SUPER_SUBJECT}",
            *(() if self.require_sasl else ("--zookeeper-require-auth=none",)),
        ]

    def server_options(self) -> list[str]:
        """Returns the JVM options of a ZooKeeper server that correspond to `flags`."""
        keystore = self.directory / "keystore.pem"
        keystore.write_bytes(self.server.key.read_bytes() + self.server.cert.read_bytes())
        properties = {
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "ssl.keyStore.location": keystore,
            "ssl.trustStore.location": self.authority.file,
            "ssl.trustStore.type": "PEM",
            "DigestAuthenticationProvider.superDigest": digest(SUPER_CREDENTIAL),
            "superUser": "admin",
            "X509AuthenticationProvider.superUser": SUPER_SUBJECT,
            "sessionRequireClientSASLAuth": str(self.require_sasl).lower(),
        }
        options = [f"-Dzookeeper.{name}={value}" for name, value in properties.items()]
        return [DIGEST_MD5, f"-Djava.security.auth.login.config={self.jaas}", *options]

    def client_options(self, user: str, password: str = "") -> list[str]:
        """Returns the JVM options of a client that authenticates with SASL."""
        path = self.directory / "client-jaas.conf"
        login = f"username={_quoted(user)} password={_quoted(password or PASSWORDS[user])}"
        path.write_text(f"Client {{ {_MODULE} {login}; }};", "utf-8")
        return [DIGEST_MD5, f"-Djava.security.auth.login.config={path}"]
