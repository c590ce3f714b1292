"""An HTTP proxy on port 3128 that, like most, requires a password and tunnels only to port 443."""

import asyncio
import re
from base64 import b64encode

from peer.net.pipes import TcpPipe, splice

PORT, CREDENTIALS = 3128, "ada:sesame"


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer one CONNECT request."""
    request = await reader.readuntil(b"\r\n\r\n")
    if (target := re.match(rb"CONNECT (\S+):443 ", request)) and b64encode(CREDENTIALS.encode()) in request:
        remote = TcpPipe(*await asyncio.open_connection(target[1].decode(), 443))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await splice(TcpPipe(reader, writer), remote)
    else:
        writer.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
        writer.close()


async def main() -> None:
    """Serve until the process is killed."""
    await (await asyncio.start_server(serve, "0.0.0.0", PORT)).serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
