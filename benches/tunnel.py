"""usage: tunnel.py HERE THERE. What comes over TCP to HERE:5060 goes over TLS to THERE:5061, and back."""

import asyncio
import ssl
import sys

ANYBODY = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
ANYBODY.check_hostname, ANYBODY.verify_mode = False, ssl.CERT_NONE


async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()


async def join(reader, writer):
    there = await asyncio.open_connection(sys.argv[2], 5061, ssl=ANYBODY)
    await asyncio.gather(copy(reader, there[1]), copy(there[0], writer))


async def main():
    server = await asyncio.start_server(join, sys.argv[1], 5060)
    print("open", flush=True)
    await server.serve_forever()


asyncio.run(main())
