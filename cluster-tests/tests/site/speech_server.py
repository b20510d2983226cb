"""OpenAI's two audio endpoints, with pocketsphinx and espeak-ng. It prints each request as JSON.

usage: speech_server.py HOST PORT KEY PHRASE...

It recognises only these phrases. If the file `recogniser.json` has a status and a body, those are
the response to audio instead. While it has "hang", there is no response.
"""

import email.policy
import io
import json
import sys
import threading
import time
import wave
from http.server import ThreadingHTTPServer
from pathlib import Path
from runpy import run_path

from pocketsphinx import Decoder
from speakers import NOISE_LEVEL, with_noise

HOST, PORT, KEY, *PHRASES = sys.argv[1:]
ESPEAK = run_path(str(Path(__file__).parents[3] / "examples/speech.py"))
LOCK = threading.Lock()
DECODER = Decoder(lm=None, loglevel="FATAL", bestpath=False, beam=1e-100, wbeam=1e-80, pbeam=1e-100)
DECODER.add_jsgf_string("menu", f"#JSGF V1.0; grammar menu; public <a> = {' | '.join(PHRASES)};")
DECODER.activate_search("menu")


def recognise(audio):
    # The model is unreliable if the audio has digital silence, or nothing above 4 kHz.
    audio = with_noise(memoryview(audio).cast("h"), NOISE_LEVEL / 4).tobytes()
    with LOCK:
        # Forgets the noise of earlier requests.
        DECODER.reinit_feat()
        DECODER.start_utt()
        DECODER.process_raw(audio, full_utt=True)
        DECODER.end_utt()
        found = DECODER.hyp()
    return f" {found.hypstr.capitalize()}.\n" if found and found.hypstr else " [BLANK_AUDIO]\n"


class Handler(ESPEAK["Handler"]):
    protocol_version, timeout = "HTTP/1.1", None

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["Authorization"] != f"Bearer {KEY}":
            self.send_json(401, {"error": {"message": "Incorrect API key provided."}})
        elif self.path == "/v1/audio/speech":
            request = json.loads(body)
            self.report(request)
            self.respond(200, "audio/wav", ESPEAK["synthesise"](request["input"], "en-us"))
        else:
            assert self.path == "/v1/audio/transcriptions", self.path
            self.transcribe(body)

    def transcribe(self, body):
        head = f"Content-Type: {self.headers['Content-Type']}\r\n\r\n".encode()
        form = email.message_from_bytes(head + body, policy=email.policy.HTTP)
        parts = {part["Content-Disposition"].params["name"]: part for part in form.iter_parts()}
        assert not form.defects and parts["file"].get_filename().endswith(".wav")

        file = Path(f"utterance-{time.monotonic_ns()}.wav")
        file.write_bytes(wav := parts.pop("file").get_payload(decode=True))
        with wave.open(io.BytesIO(wav)) as reader:
            assert reader.getparams()[:3] == (1, 2, 16_000)
            audio = reader.readframes(reader.getnframes())
        fields = {name: part.get_payload(decode=True).decode() for name, part in parts.items()}

        # The test may change the behaviour as soon as it has seen the request.
        behaviour = self.behaviour()
        self.report({**fields, "file": file.name})
        while behaviour == "hang":
            time.sleep(0.05)
            behaviour = self.behaviour()
        self.send_json(*behaviour or (200, {"text": recognise(audio)}))

    def behaviour(self):
        return json.loads(Path("recogniser.json").read_text())

    def report(self, request):
        sys.stdout.write(f"request {json.dumps(request)}\n")
        sys.stdout.flush()

    def send_json(self, status, body):
        self.respond(status, "application/json", json.dumps(body).encode())


if __name__ == "__main__":
    server = ThreadingHTTPServer((HOST, int(PORT)), Handler)
    print("listening", flush=True)
    server.serve_forever()
