#!/usr/bin/env python3
"""A speech server for the `say` command, with espeak-ng (`apt install espeak-ng`).

    python3 speech.py --voice en-us

Then set `tts_url = "http://127.0.0.1:9100/"` in the application's table. It checks no signature, so
it listens on loopback only: run it on every node.
"""

import argparse
import json
import re
import subprocess
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REQUEST_BYTES_MAX = 16_384
TIMEOUT_S = 8
# espeak-ng has none of the voices that TwiML names, so their language applies.
TWILIO_VOICES = r"man|woman|alice|(Polly|Google)\..*"


def synthesise(text: str, voice: str) -> bytes:
    """Returns a WAV file. The text goes through stdin, so it cannot be taken for an option."""
    if not re.fullmatch(r"[\w+-]+", voice):  # espeak-ng would open any other name as a path.
        raise ValueError(voice)
    # espeak-ng would read [[...]] as phonemes.
    plain = text.replace("[", "[ ")
    command = ["espeak-ng", "-v", voice, "-b", "1", "--stdin", "--stdout"]
    result = subprocess.run(
        command, input=plain.encode(), capture_output=True, check=False, timeout=TIMEOUT_S
    )
    if result.returncode != 0:
        raise OSError(result.stderr.decode(errors="replace"))
    return result.stdout


class Handler(BaseHTTPRequestHandler):
    """Responds to a POST of {"text": TEXT}, which may have a voice or a language."""

    timeout = TIMEOUT_S
    voice = "en"

    def do_POST(self) -> None:
        try:
            length = int(self.headers.get("Content-Length", ""))
            body = self.rfile.read(max(0, min(length, REQUEST_BYTES_MAX)))
            request = {"language": self.voice, **json.loads(body)}
            if re.fullmatch(TWILIO_VOICES, request.get("voice", "")):
                del request["voice"]
            audio = synthesise(str(request["text"]), request.get("voice", request["language"]))
        except (ValueError, KeyError, TypeError):
            self.respond(HTTPStatus.BAD_REQUEST, "text/plain", b'expected {"text": TEXT}')
        except (OSError, subprocess.TimeoutExpired) as error:
            message = f"espeak-ng failed: {error}".encode()
            self.respond(HTTPStatus.INTERNAL_SERVER_ERROR, "text/plain", message)
        else:
            self.respond(HTTPStatus.OK, "audio/wav", audio)

    def respond(self, status: HTTPStatus, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="A speech server for callring's `say` command.")
    parser.add_argument("--port", type=int, default=9100)
    parser.add_argument("--voice", default="en", help="see espeak-ng --voices")
    arguments = parser.parse_args()
    Handler.voice = arguments.voice
    ThreadingHTTPServer(("127.0.0.1", arguments.port), Handler).serve_forever()
