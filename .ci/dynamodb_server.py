"""DynamoDB for the tests of write leases: moto, with the table `leases`. `.ci/with-stores` starts it.

Arguments: a folder with `server.pem` and `server.key`, the port for HTTP, and the port for HTTPS.

Two things that DynamoDB promises are added. Moto checks a condition and writes in separate steps, so it gets one
request at a time. And it keeps its items in memory, so they are saved for the test that kills the server.
"""

import json
import logging
import sys
import threading
from pathlib import Path
from typing import Any

from moto.server import create_backend_app
from werkzeug import Request, Response
from werkzeug.serving import make_server

TABLE = "leases"
# Moto reads the region from this header, and doesn't check the signature.
AUTHORIZATION = "AWS4-HMAC-SHA256 Credential=test/20000101/us-east-1/dynamodb/aws4_request"

folder = Path(sys.argv[1])
saved_items = folder / "dynamodb.json"
items: dict[str, Any] = json.loads(saved_items.read_text()) if saved_items.exists() else {}
moto = create_backend_app("dynamodb").test_client()
one_at_a_time = threading.Lock()


def call(operation: str, **arguments: Any) -> Any:
    headers = {
        "Authorization": AUTHORIZATION,
        "Content-Type": "application/x-amz-json-1.0",
        "X-Amz-Target": f"DynamoDB_20120810.{operation}",
    }
    answer = moto.post("/", headers=headers, data=json.dumps({"TableName": TABLE, **arguments}))
    if answer.status_code != 200:
        raise RuntimeError(f"{operation} failed: {answer.text}")
    return json.loads(answer.text)


def save(key: dict[str, Any]) -> None:
    items[key["name"]["S"]] = call("GetItem", Key=key)["Item"]
    new_file = saved_items.with_suffix(".new")
    new_file.write_text(json.dumps(items))
    new_file.replace(saved_items)


@Request.application
def serve(request: Request) -> Response:
    # Read before the lock is taken, so that a paused client blocks nobody else.
    body = request.get_data()
    headers = {name: request.headers[name] for name in ("Authorization", "Content-Type", "X-Amz-Target")}
    with one_at_a_time:
        answer = moto.post("/", headers=headers, data=body)
        if answer.status_code == 200 and headers["X-Amz-Target"].endswith(".UpdateItem"):
            arguments = json.loads(body)
            if arguments["TableName"] == TABLE:
                save(arguments["Key"])
        return Response(answer.data, answer.status_code, content_type=answer.content_type)


def main() -> None:
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    call(
        "CreateTable",
        BillingMode="PAY_PER_REQUEST",
        AttributeDefinitions=[{"AttributeName": "name", "AttributeType": "S"}],
        KeySchema=[{"AttributeName": "name", "KeyType": "HASH"}],
    )
    for item in items.values():
        call("PutItem", Item=item)
    certificate = (str(folder / "server.pem"), str(folder / "server.key"))
    with_tls = make_server("127.0.0.1", int(sys.argv[3]), serve, threaded=True, ssl_context=certificate)
    threading.Thread(target=with_tls.serve_forever, daemon=True).start()
    make_server("127.0.0.1", int(sys.argv[2]), serve, threaded=True).serve_forever()


if __name__ == "__main__":
    main()
