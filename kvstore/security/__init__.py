"""TLS, certificates, tokens, passwords and secrets."""

import warnings

# `cryptography` warns about nonstandard attributes, such as the country name "USA". The warning
# would appear in command output, where operators cannot act on it.
warnings.filterwarnings("ignore", category=UserWarning, module=r"kvstore\.security\.")
