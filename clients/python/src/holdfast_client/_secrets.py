"""What an error may show of a setting, which could be a secret in the wrong place.

A password cannot be recognized. So a value is shown only if it evidently is what its option takes.
"""

import os
import re

#: PEM, PEM or DER in base64, a JWT, and a login in a URL.
_KNOWN_SECRET = re.compile(
    r"-----BEGIN|\b(LS0t[\w+/]{56}|M[IHCE][\w+/]{58})|\beyJ[\w-]*\.[\w-]+\.|://.*@"
)
_PATH = re.compile(
    r"^(\.{0,2}/|~/|\\|[A-Za-z]:[\\/])|\.(pem|crt|cer|key|txt|ya?ml|json|conf|env|db)$"
)
_HIDDEN_PATH = (
    "[not shown: a relative path that does not exist, or the content of a file instead of its path]"
)


def has_known_secret(text: str) -> bool:
    return bool(_KNOWN_SECRET.search(text))


def shown_path(given: str | os.PathLike[str]) -> str:
    """Returns the value of an option that takes a file, or a hint in its place."""
    text = os.fspath(given)
    is_plausible = bool(_PATH.search(text)) or os.path.isdir(os.path.dirname(text))
    if os.path.exists(text) or (is_plausible and text.isprintable() and not has_known_secret(text)):
        return repr(text)
    return _HIDDEN_PATH


def shown_url(text: str) -> str:
    """Returns a malformed endpoint without its query. Without a scheme, it may be NAME:PASSWORD."""
    return repr(re.split("[?#]", text)[0]) if "://" in text else "[not shown]"


def reason(error: OSError | ValueError) -> str:
    """Returns why a file cannot be used, without the name that the error repeats."""
    return str(getattr(error, "strerror", None) or error)
