"""The HTTP gateway: a client of the group that programs in any language can call. It needs the extra `web`.

::

    async with Client.open("net") as client, serving(app(client), "127.0.0.1:8080") as url:
        ...

`app` returns an ASGI application, which any server can run, and any ASGI program can mount.
"""

from bftkit.errors import ConfigurationError
from bftkit.extras import missing_extra

if (_missing := missing_extra("the gateway", "starlette", "uvicorn", "websockets")) is not None:
    raise ConfigurationError(_missing)

from bftkit.web.gateway import Gateway, app
from bftkit.web.page.owner import ClusterOwner, Tour
from bftkit.web.server import serving
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Right, Token, Tokens

__all__ = ["ClusterOwner", "Gateway", "GatewaySettings", "Right", "Token", "Tokens", "Tour", "app", "serving"]
