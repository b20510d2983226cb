"""The failover of `Api`, against scripted members."""

import json
import socket
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from callring import Api, ApiError, TooManyRequests


class Failover(unittest.TestCase):
    def setUp(self):
        self.requests, self.has_ended = [], threading.Event()

    def tearDown(self):
        self.has_ended.set()

    def member(self, *script):
        """Returns the URL of a member that responds with these statuses, bodies or faults."""
        test, script = self, list(script)

        class Handler(BaseHTTPRequestHandler):
            def respond(self):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                test.requests.append((self.command, self.path, self.headers["Idempotency-Key"]))
                step = script.pop(0)
                if step == "hang":
                    test.has_ended.wait()
                elif step != "close":
                    self.send_response_only(step if isinstance(step, int) else 200)
                    self.send_header("Retry-After", "7")
                    self.end_headers()
                    self.wfile.write(step if isinstance(step, bytes) else b'{"call": "key"}')

            do_GET = do_POST = do_DELETE = respond

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def stopped_member(self):
        reserved = socket.socket()
        self.addCleanup(reserved.close)
        reserved.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{reserved.getsockname()[1]}"

    def test_request_keeps_its_key_and_the_next_starts_at_the_member_that_served_it(self):
        urls = [self.stopped_member(), self.member("close", 503), self.member(503, 202, 202)]
        api = Api(urls)
        self.assertEqual(api.start_call("sip:a@b"), "key")
        api.signal("key", 1)
        *attempts, signal = [key for _, _, key in self.requests]
        self.assertEqual(attempts, attempts[:1] * 4)
        self.assertNotIn(signal, [None, attempts[0]])

    def test_silent_member_is_skipped(self):
        api = Api([self.member("hang"), self.member(200)], timeout_s=2)
        self.assertEqual(api.get_call("key"), {"call": "key"})

    def test_rejection_and_full_backlog_are_not_repeated(self):
        api = Api([self.member(400, 429), self.member()])
        self.assertRaisesRegex(ApiError, "400", api.start_call, "sip:a@b")
        with self.assertRaises(TooManyRequests) as raised:
            api.start_call("sip:a@b", wait_s=5)
        self.assertEqual((raised.exception.status, raised.exception.retry_after_s), (429, 7))
        self.assertEqual(len(self.requests), 2)

    def test_request_fails_without_members_and_after_its_timeout(self):
        self.assertRaises(OSError, Api([self.stopped_member()], timeout_s=3600).list_calls)
        api = Api([self.member(*[503] * 9), self.stopped_member()], timeout_s=0.2)
        self.assertRaisesRegex(ApiError, "503", api.list_calls)
        for urls in [], "node1:8443":
            self.assertRaisesRegex(ValueError, "expected one or more URLs", Api, urls)

    def test_prompt_that_may_have_arrived_is_not_repeated(self):
        api = Api([self.stopped_member(), self.member("close"), self.member()])
        self.assertRaises(OSError, api.control_conference, "r", "play", prompts="a.wav")
        self.assertEqual(len(self.requests), 1)

    def test_event_stream_continues_at_the_next_member_until_its_token_is_rejected(self):
        first = b':\n\nid: k/1\ndata: {"n": 1}\n\ndata: {"n": '
        second = b"data: " + json.dumps({"n": 2}).encode() + b"\n\n"
        events = Api([self.member(first, 401), self.member(429), self.member(second)]).events()
        with self.assertLogs("callring"):
            self.assertEqual([next(events), next(events)], [{"n": 1}, {"n": 2}])
            self.assertRaisesRegex(ApiError, "401", next, events)

    def test_queue_requests_and_cancellation(self):
        api = Api(self.member(200, 404, 200, 404, 404))
        api.list_queues("a")
        self.assertIsNone(api.get_queue("x/y", "a", skip=1000))
        api.set_agent("q", "sip:a@b", "paused")
        api.delete_queue("q")
        api.cancel_call("key")
        self.assertEqual(
            [f"{method} {path}" for method, path, _ in self.requests],
            [
                "GET /v1/queues?app=a",
                "GET /v1/queues/x%2Fy?app=a&skip=1000",
                "POST /v1/queues/q/agents",
                "DELETE /v1/queues/q",
                "DELETE /v1/calls/key",
            ],
        )
