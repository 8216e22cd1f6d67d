"""Object stores as they can be: slow to receive or to complete an upload, or in another region."""

import http.server
import os
import threading
import time

import pytest
from harness.cluster import Cluster

TARGET = "s3://bucket/everlog"
# Longer than the time for which a store may be silent otherwise.
SLOW_SECONDS = 33


class Store(http.server.BaseHTTPRequestHandler):
    """Just enough of S3 in eu-west-1 for a multipart upload."""

    protocol_version = "HTTP/1.1"

    def serve(self):
        if "eu-west-1" not in self.headers["Authorization"]:
            return self.reply("", status=301)

        self.server.requests.append((self.command, self.path))
        # The first part arrives slowly, but steadily. The completion is silent.
        is_slow = "partNumber=1&" in self.path or (self.command == "POST" and "uploadId" in self.path)
        left = int(self.headers.get("Content-Length", 0))
        for seconds in range(SLOW_SECONDS if is_slow else 0, 0, -1):
            time.sleep(1)
            left -= len(self.rfile.read(left // seconds))
        self.rfile.read(left)
        return self.reply('<Result><UploadId>1</UploadId><ETag>"1"</ETag></Result>')

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def reply(self, text, status=200):
        self.send_response(status)
        for name, value in {"ETag": '"1"', "x-amz-bucket-region": "eu-west-1", "Content-Length": len(text)}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def served(everlog):
    """A cluster whose commands use the store, and the requests that the store has accepted."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Store) as server, Cluster(everlog) as cluster:
        server.requests = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cluster.callback(server.shutdown)
        cluster.env |= {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy", "AWS_ALLOW_HTTP": "true"}
        cluster.env["AWS_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"
        yield cluster, server.requests


def test_the_region_of_a_bucket_is_named(served):
    cluster, _ = served
    assert "set AWS_REGION=eu-west-1" in cluster.everlog("backup", "list", TARGET, code=1)


def test_a_slow_upload_is_neither_repeated_nor_aborted(served):
    cluster, requests = served
    cluster.env["AWS_REGION"] = "eu-west-1"
    del cluster.nodes[1:]
    (node,) = cluster.bootstrap("bootstrap_expect=1")
    for number in range(9):
        node.start_workflow(f"large-{number}", input={"payloads": [{"data": os.urandom(1 << 20)}]})

    cluster.everlog("backup", "create", TARGET)
    assert [method for method, _ in requests] == ["POST", "PUT", "PUT", "POST"], requests
