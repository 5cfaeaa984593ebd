"""Optional dependencies, and the error messages for missing ones."""

from importlib.util import find_spec

EXTRAS = {
    "aiohttp": "client",
    "click": "cli",
    "distributed": "dask",
    "google": "abci",
    "httptools": "http",
    "matplotlib": "plots",
    "opentelemetry": "otel",
    "pkcs11": "hsm",
    "psutil": "cli",
    "py_arkworks_bls12381": "bls",
    "rich": "cli",
    "rich_click": "cli",
    "starlette": "http",
    "time_machine": "cli",
    "tomlkit": "cli",
    "urllib3": "client",
    "uvicorn": "http",
    "uvloop": "fast",
    "websockets": "http",
}
"""Maps each optional module to the extra that installs it."""


def needs(feature: str, module: str) -> str:
    """Return an error message that explains how to install a module that a feature requires."""
    return f"{feature} needs {module}, which is not installed: pip install 'bftkit[{EXTRAS[module]}]'"


def missing_extra(feature: str, *modules: str) -> str | None:
    """Return an error message for the first missing module, or None if all are installed."""
    return next((needs(feature, module) for module in modules if find_spec(module) is None), None)
