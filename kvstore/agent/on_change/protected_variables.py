"""Lists the environment variables that keys may not set, unless the command line allows it.

They make a loader, shell, runtime or common tool run other code, or redirect its connections. The
list cannot cover the variables that an application defines for itself.
"""

from __future__ import annotations

import fnmatch
import re
from typing import Final

_PATTERNS: Final = (
    # This command, its credentials, and the service manager.
    "KVSTORE_* ETCDCTL_* LISTEN_FDS LISTEN_PID LISTEN_FDNAMES NOTIFY_SOCKET",
    # Loaders and the C library.
    "PATH LD_* DYLD_* GLIBC_* GCONV_PATH GETCONF_DIR LOCPATH NLSPATH MALLOC_* HOSTALIASES",
    "LOCALDOMAIN RES_OPTIONS RESOLV_* TZDIR TERMINFO* TERMCAP TERMPATH *SAN_OPTIONS",
    # Directories from which programs load code and configuration.
    "HOME *_HOME XDG_* TMPDIR TMP TEMP PWD OLDPWD",
    # Shells, and programs that others start.
    "SHELL SHELLOPTS BASH* ENV IFS CDPATH FPATH GLOBIGNORE PS0 PS1 PS2 PS3 PS4 PROMPT_COMMAND",
    "ZDOTDIR EDITOR VISUAL PAGER MANPAGER BROWSER LESS LESSOPEN LESSCLOSE VIMINIT EXINIT *_ASKPASS",
    # Language runtimes and their servers.
    "PYTHON* _PYTHON* __PYVENV* VIRTUAL_ENV CONDA_* GUNICORN_CMD_ARGS UWSGI_* UVICORN_*",
    "DJANGO_SETTINGS_MODULE FLASK_APP COVERAGE_PROCESS_* PYTEST_*",
    "NODE_OPTIONS NODE_PATH NODE_REPL_* NODE_EXTRA_CA_CERTS NODE_TLS_* NODE_COMPILE_CACHE",
    "BUN_* DENO_* ELECTRON_*",
    "*JAVA_OPTIONS JAVA_TOOL_OPTIONS JAVA_ARGS JAVACMD *_OPTS *CLASSPATH LOADER_PATH LOADER_MAIN",
    "PERL* RUBY* GEM_* BUNDLE_* PHPRC PHP_INI_* LUA_* TCLLIBPATH TCL_LIBRARY R_PROFILE* R_LIBS*",
    "R_ENVIRON* JULIA_* ERL_* ELIXIR_* DOTNET_* CORECLR_* COMPLUS_* COR_* MONO_*",
    "ASPNETCORE_HOSTINGSTARTUPASSEMBLIES",
    # Build tools and package managers, which often start the application.
    "PIP_* UV_* NPM_* YARN_* PNPM_* COREPACK_* CARGO_* RUSTC* RUSTFLAGS RUSTUP_* MAVEN_* GRADLE_*",
    "GOFLAGS GOROOT GOPATH GOPROXY GOENV GOTOOLCHAIN CGO_* CC CXX CFLAGS LDFLAGS *MAKEFLAGS",
    "MAKEFILES GIT_* SSH_* RSYNC_RSH TAR_OPTIONS KUBECONFIG DOCKER_* AWS_CONFIG_FILE",
    # Libraries that load plugins.
    "OPENSSL_* KRB5* SASL_PATH GTK_* GIO_* GST_* QT_*",
    # Proxies and trusted certificates.
    "HTTP_PROXY HTTPS_PROXY ALL_PROXY SSL_CERT_FILE SSL_CERT_DIR SSLKEYLOGFILE",
    "CURL_CA_BUNDLE REQUESTS_CA_BUNDLE",
)
_PROTECTED: Final = re.compile(
    "|".join(fnmatch.translate(pattern) for line in _PATTERNS for pattern in line.split())
)


def is_protected(name: str) -> bool:
    """Whether setting the variable could give the writer of a key control of the process."""
    return _PROTECTED.match(name) is not None
