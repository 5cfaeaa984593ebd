from .config import HttpConfig as HttpConfig
from .server import HttpServer as HttpServer, serve as serve
from .tokens import TokenFile as TokenFile
