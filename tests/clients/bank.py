"""The web service that the ordinary programs call.

POST /payments   counts a payment
GET /rates       is refused the first time
GET /approval    has no answer the first time
GET /silent      never has an answer
"""

import threading
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from inbox import Inbox

POLL_SECONDS = 0.05


class Bank(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.paths: Inbox[str] = Inbox()
        # Runs before a payment is answered.
        self.on_payment: Callable[[], None] = lambda: None
        self.closed = threading.Event()
        threading.Thread(target=self.serve_forever, args=(POLL_SECONDS,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.closed.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: Bank

    def do_GET(self) -> None:
        is_first = self.path not in self.server.paths.history()
        self.server.paths.put(self.path)
        if self.path == "/silent" or (self.path == "/approval" and is_first):
            self.server.closed.wait()
            return
        if self.path == "/payments":
            self.server.on_payment()
        is_refused = self.path == "/rates" and is_first
        self.send_response(HTTPStatus.SERVICE_UNAVAILABLE if is_refused else HTTPStatus.OK)
        self.send_header("Content-Length", "0")
        self.send_header("Connection", "close")
        self.end_headers()

    do_POST = do_GET
