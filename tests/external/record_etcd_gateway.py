#!/usr/bin/env python3
"""Sends generated requests to the JSON gateway of a real etcd, and records the responses.

    tests/external/record_etcd_gateway.py PATH_OF_ETCD > tests/integration/etcd/golden/gateway.jsonl

The script starts etcd itself, with an empty store on loopback ports. `make test-all ARGS=etcd::gateway` replays the recording.
"""

import base64
import http.client
import json
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

Case = dict[str, Any]

SEED = 1
RANDOM_REQUESTS = 250
KEYS = [b"a", b"ab", b"abc", b"b", b"\xfb\xff\xfe"]
# The response headers that are recorded.
HEADERS = ("access-control-", "allow", "content-type", "sec-websocket-", "upgrade")
HANDSHAKE = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
HANDSHAKE["Sec-WebSocket-Key"] = "dGhlIHNhbXBsZSBub25jZQ=="

# Spellings of a value, by the kind of field in which they are tried. etcd takes some, and rejects others.
#
# etcd's gateway has two generations, and each takes spellings that the other rejects. A pair is a spelling that only the older
# one takes, and its standard spelling. If etcd rejects the first, its response to the second is recorded.
Form = str | tuple[str, str]
NUMBERS: list[Form] = ["1", '"1"', '"\\u0031"', "0", "-0", '"-0"', "-1", '"-1"', "null", '""', '" "', "1.0", '"1.0"', "1e0"]
NUMBERS += [
    '"1e0"',
    "20E-1",
    "0.02e+2",
    "0e99",
    "1.5",
    "1e-1",
    '"+1"',
    '"01"',
    '"1."',
    '"0x1"',
    "true",
    '"true"',
    "[1]",
    "{}",
    '"a"',
]
NUMBERS += [
    "9223372036854775807",
    '"9223372036854775807"',
    "9223372036854775808",
    "-9223372036854775808",
    "1e999",
    "1e18",
    "1e19",
]
NUMBERS += ['"1 1"', '"1,"', '"1a"', ('" 1 "', "1"), ('"null"', "0"), ('" null"', "0")]
BYTES: list[Form] = [
    '"YQ=="',
    '"YR=="',
    '"Y\\nQ=\\r\\n=\\n"',
    '"\\u0059Q=="',
    '"+//+"',
    '"+\\/\\/+"',
    '"YWJ="',
    '""',
    "null",
    '"YQ"',
]
BYTES += [
    '"-__-"',
    '"YWI"',
    '"YQ\\n"',
    '"YQ== "',
    '"YQ==YQ=="',
    '"Y"',
    '"YWJj!"',
    "[256]",
    "[-1]",
    '["97"]',
    "[[97]]",
    "97",
    "true",
    "{}",
]
BYTES += [("[97]", '"YQ=="'), ("[ 97 , 98 ]", '"YWI="'), ("[97,null]", '"YQA="'), ("[]", '""'), ('"YQ==\\n"', '"YQ=="')]
BOOLS: list[Form] = ["true", "false", "null", '"true"', '"false"', "1", "0", '""', "[]"]
ENUMS: list[Form] = ['"DESCEND"', "2", "0", "-0", "null", '"2"', '"descend"', '""', '"null"', "2.0", "true", "[]", "4294967298"]
LISTS: list[Form] = ["[]", "null", "[{}]", "{}", '""', "0", "[[]]", "[1]", '[{"request_range":null}]', '[{"request_txn":{}}]']
LISTS += [("[null]", "[{}]")]
ALL = '"key":"AA==","range_end":"AA=="'
# `@` stands for the field of a key.
BODIES: list[Form] = [
    "",
    " \n",
    "{}",
    "[]",
    '""',
    "0",
    "true",
    "{",
    "nul",
    "\t\r\n {@}",
    "{@}x",
    "{@}}",
    "{@}{",
    '{@}{"key":"Yg=="}',
]
BODIES += ["{@,}", "{@}\0", '{"KEY":"YQ=="}', '{"k\\u0065y":"YQ=="}', '{@,"CountOnly":true}', '{@,"":0}', '{@,"[a.b]":0}']
BODIES += ['{@,"x":1e999}', '{@,"x":"\\u0000"}', '{@,"x":"\n"}', '{@,"x":01}', "{'key':'YQ=='}", '{@,"x":NaN}', "{@/**/}"]
BODIES += ['{@,"x":' + "[" * 300 + "]" * 300 + "}", ("null", "{}"), ('{@,"key":null}', "{}")]
BODIES += [(form, "{@}") for form in ['{"key":"Yg==",@}', '{"key":1,@}', '{@,"count_only":true,"countOnly":null}']]
BODIES += [(form, "{@}") for form in ['{@,"x":"\\ud800"}', '{@,"\\ud800":0}', '{@,"x":"\udcff"}', '{@,"\udcff":0}']]
BODIES += [(f'{{@,"countOnly":true,"count_only":{other}}}', '{@,"count_only":true}') for other in ["false", "1"]]
# Operations that set several fields of a `oneof`.
GET, NESTED = '"request_range":{"key":"YQ=="}', '"request_txn":{}'
OPERATIONS: list[Form] = [(f"{GET},{NESTED}", NESTED), (f"{NESTED},{GET}", NESTED), f'{GET},"request_txn":null']

# The fields of the messages from which random requests are built. A list stands for the names of an enum.
RANGE: dict[str, Any] = {"key": "key", "range_end": "end", "limit": "small", "sort_order": ["NONE", "ASCEND", "DESCEND"]}
RANGE |= {"serializable": "bool", "keys_only": "bool", "count_only": "bool", "min_mod_revision": "small"}
COMPARE: dict[str, Any] = {"key": "key", "result": ["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]}
COMPARE |= {"target": ["VERSION", "CREATE", "MOD", "VALUE", "LEASE"], "mod_revision": "small"}
MESSAGES: dict[str, dict[str, Any]] = {
    "range": RANGE,
    "put": {"key": "key", "value": "key", "prev_kv": "bool"},
    "deleterange": {"key": "key", "prev_kv": "bool"},
    "txn": {"compare": "[compare", "success": "[op", "failure": "[op"},
    "compare": COMPARE,
    "op": {"request_range": "range", "request_put": "put", "request_delete_range": "deleterange"},
}


def spell(rng: random.Random, kind: str | list[str]) -> str:
    """Returns a random value of a kind, in a random one of the spellings that etcd takes."""
    if isinstance(kind, list):
        number = rng.randrange(len(kind))
        return rng.choice([str(number), f'"{kind[number]}"'])
    if kind in ("key", "end"):
        data = rng.choice(KEYS) if kind == "key" else b"\0"
        text = base64.b64encode(data).decode()
        at, for_urls = rng.randrange(len(text) + 1), base64.urlsafe_b64encode(data).decode()
        return json.dumps(rng.choice([text, text.rstrip("="), for_urls, text[:at] + "\r\n\r\n" + text[at:]]))
    if kind == "small":
        return rng.choice(["%d", '"%d"', "%d.0", '"%de0"', "0.%dE+1"]) % rng.randrange(4)
    if kind == "bool":
        return rng.choice(["true", "false"])
    if kind.startswith("["):
        return "[" + ",".join(spell(rng, kind[1:]) for _ in range(rng.randrange(3))) + "]"
    fields = []
    for name, of in [rng.choice(list(MESSAGES[kind].items()))] if kind == "op" else MESSAGES[kind].items():
        first, *others = name.split("_")
        is_needed = name == "key" or kind == "op"
        if is_needed or rng.random() < 0.7:
            value = "null" if not is_needed and rng.random() < 0.1 else spell(rng, of)
            fields.append(f'"{rng.choice([name, first + "".join(map(str.title, others))])}":{value}')
    fields += rng.sample(['"unknown":{"key":[1,"}"]}', '"Key":7'], rng.choice([0, 0, 0, 1]))
    rng.shuffle(fields)
    return "{" + rng.choice([",", " ,\n"]).join(fields) + "}"


def post(path: str, body: str, **more: Any) -> Case:
    return {"method": "POST", "path": "/v3/" + path, "body": body, **more}


def each(path: str, body: str, forms: list[Form]) -> Iterator[Case]:
    """Returns one request for each form, which replaces the `%s` of the body."""
    for form in forms:
        first, *standard = (body % text.replace("@", '"key":"YQ=="') for text in ([form] if isinstance(form, str) else form))
        yield post(path, first) | ({"standard": standard[0]} if standard else {})


def spellings() -> Iterator[Case]:
    for key in KEYS:
        yield post("kv/put", json.dumps(dict.fromkeys(["key", "value"], base64.b64encode(key).decode())))
    yield from each("kv/range", f'{{{ALL},"keys_only":true,"limit":%s}}', NUMBERS)
    yield from each("kv/range", '{"key":%s}', BYTES)
    yield from each("kv/range", '{"key":"YQ==","count_only":%s}', BOOLS)
    yield from each("kv/range", f'{{{ALL},"limit":1,"sort_order":%s}}', ENUMS)
    yield from each("kv/txn", '{"success":%s}', LISTS)
    yield from each("kv/txn", '{"compare":%s}', LISTS)
    yield from each("kv/txn", '{"success":[{%s}]}', OPERATIONS)
    yield from each("kv/range", "%s", BODIES)
    for form in ["7", '"7.0"', "-0", "-7", "18446744073709551615", '"18446744073709551616"']:
        yield post("cluster/member/promote", f'{{"ID":{form}}}')
    for form in ['"a"', "7"]:
        yield post("cluster/member/update", f'{{"ID":7,"peerURLs":[{form},"http://127.0.0.1:1"]}}')
    for fields in ['"TTL":600,"ID":1', '"TTL":"600","ID":"2"', '"ttl":7,"TTL":600,"ID":3,"id":4']:
        yield post("lease/grant", f"{{{fields}}}")
    yield post("kv/txn", '{"compare":[{"key":"YQ==","target":9,"result":9}]}')
    yield post("kv/txn", '{"success":[{"request_txn":' * 20 + "{}" + "}]}" * 20)


def streams() -> Iterator[Case]:
    for body in ['{"ID":1}{"ID":2}', '{"ID":1}\n\n{"ID":"9"}\n', '{"ID":1}x', '{"ID":1},{"ID":2}', '{"ID":1}{"ID":[]}{"ID":2}']:
        yield post("lease/keepalive", body)
    for filters in ["[]", "null", '["NODELETE"]', "[1]", "[1.0,7]", '["nothing"]']:
        yield post("watch", f'{{"createRequest":{{"key":"YQ","startRevision":"1","filters":{filters}}}}}', lines=2)
    yield post("watch", '{"create_request":{"key":"YQ==","start_revision":1}} {}', lines=2)
    yield post("watch", '{"create_request":{"key":"YQ==","start_revision":1}} x', lines=2)
    yield post("watch", '{} {"create_request":{"key":"YQ=="},"cancel_request":null}', lines=1)


def routes() -> Iterator[Case]:
    body, form = '{"key":"YQ=="}', {"Content-Type": "application/x-www-form-urlencoded"}
    for path in ["/v3/kv/range", "/v3/nothing", "/health", "/version", "/metrics", "/"]:
        yield {
            "method": "OPTIONS",
            "path": path,
            "headers": {"Origin": "http://localhost", "Access-Control-Request-Method": "POST"},
        }
    for method in ["GET", "PUT", "DELETE"]:
        yield {"method": method, "path": "/v3/kv/range", "body": body}
    for path in ["kv/range?key=Yg==", "kv/range/", "kv/r%61nge", "kv%2Frange", "KV/range", "kv/range:x", "kv", ""]:
        yield post(path, body)
    for path in ["/v3beta/kv/range", "/v3alpha/kv/range"]:
        yield {"method": "POST", "path": path, "body": body}
    for kind in ["text/plain", "application/json; charset=latin1", "application/grpc", "application/x-www-form-urlencoded"]:
        yield post("kv/range", body, headers={"Content-Type": kind})
    for more in [
        {"Origin": "http://localhost"},
        {"Accept": "text/html"},
        {"Grpc-Timeout": "5S"},
        {"X-HTTP-Method-Override": "GET"},
    ]:
        yield post("kv/range", body, headers=more)
    yield post("kv/range", body, headers={**form, "X-HTTP-Method-Override": "GET"})
    for path in ["/health?serializable=true", "/health?exclude=NOSPACE", "/livez/nothing", "/readyz/nothing", "/readyz/"]:
        yield {"method": "GET", "path": path}
    for path in [
        "livez",
        "livez/serializable_read",
        "readyz/data_corruption",
        "readyz/serializable_read",
        "readyz/linearizable_read",
    ]:
        yield from ({"method": "GET", "path": f"/{path}{query}"} for query in ["", "?verbose"])
    yield {"method": "GET", "path": "/readyz?exclude=linearizable_read&exclude=nothing"}
    yield {"method": "POST", "path": "/livez/serializable_read"}


def sockets() -> Iterator[Case]:
    """Each step sends a message (as text, as binary data, or as text in two frames), and receives a number of messages."""
    create = '{"create_request":{"key":"YQ==","watch_id":%d,"start_revision":%d}}'
    watch = [["text", create % (1, 1), 2], ["binary", create % (2, 0), 1], ["split", '{"cancel_request":{"watch_id":1}}', 1]]
    watch += [["text", '{"progress_request":{}}', 1], ["text", '{"cancel_request":', 0], ["text", '{"watch_id":2}}', 1]]
    renew = [["text", '{"ID":1}', 1], ["ping", "abc", 1], ["text", '{"ID":2}{"ID":9}', 2], ["text", "", 0], ["text", "{}", 1]]
    for path, steps, more in [
        ("/v3/watch", watch, {}),
        ("/v3beta/watch?method=POST", watch[:1], {"Connection": "keep-alive, Upgrade", "Upgrade": "WebSocket"}),
        ("/v3/watch", watch[:1], {"Origin": "http://localhost", "Sec-WebSocket-Protocol": "chat"}),
        ("/v3/watch", watch[:1], {"Sec-WebSocket-Protocol": "Bearer, abc", "Sec-WebSocket-Extensions": "permessage-deflate"}),
        ("/v3/lease/keepalive", renew, {}),
        ("/v3/lease/keepalive", [["text", '{"ID":1}', 1], ["text", "x", 1]], {}),
        ("/v3/kv/range", [["text", '{"key":"YQ=="}', 2]], {}),
        ("/v3/nothing", [["none", "", 2]], {}),
        ("/v3/watch", [], {"Sec-WebSocket-Version": "8"}),
        ("/v3/watch", [], {"Sec-WebSocket-Key": ""}),
    ]:
        yield {"method": "GET", "path": path, "headers": HANDSHAKE | more, "steps": steps}


def cases() -> Iterator[Case]:
    yield from (case for part in (spellings, streams, routes, sockets) for case in part())
    rng = random.Random(SEED)
    for kind in rng.choices(["range", "put", "deleterange", "txn"], [3, 3, 1, 4], k=RANDOM_REQUESTS):
        yield post("kv/" + kind, spell(rng, kind))
    yield post("kv/range", f"{{{ALL}}}")


def frames(kind: str, text: str) -> bytes:
    """Encodes a short message of a WebSocket client. The mask is zero."""
    parts = {"text": [(0x81, text)], "binary": [(0x82, text)], "ping": [(0x89, text)], "split": [(1, text[:5]), (0x80, text[5:])]}
    return b"".join(bytes([first, 0x80 | len(part), 0, 0, 0, 0]) + part.encode() for first, part in parts.get(kind, []))


def receive(stream: Any) -> str:
    """Returns the next message of a WebSocket server, or `closed`."""
    head = stream.read(2)
    if not head or head[0] == 0x88:
        return "closed"
    length = int.from_bytes(stream.read(2), "big") if head[1] == 126 else head[1]
    return str(stream.read(length).decode())


def record(port: int, case: Case) -> Case:
    """Adds the response to a request. In the recording, each character of the request's body stands for one byte."""
    body = case.get("body", "").encode(errors="surrogateescape")
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=2)
    connection.request(case["method"], case["path"], body, case.get("headers", {}))
    sock, response = connection.sock, connection.getresponse()
    lines = []
    try:
        if response.status == 101:
            for kind, text, count in case["steps"]:
                sock.sendall(frames(kind, text))
                lines += [receive(response.fp) for _ in range(count)]
        elif "lines" in case:
            lines = [response.readline().decode().rstrip("\n") for _ in range(case["lines"])]
        else:
            lines = response.read().decode().splitlines()
    except TimeoutError:
        lines.append("timed out")
    connection.close()
    headers = {name.lower(): value for name, value in response.getheaders() if name.lower().startswith(HEADERS)}
    if case["method"] == "POST" and "headers" not in case:
        headers = {}  # The other cases show them.
    return case | {"body": body.decode("latin-1"), "status": response.status, "response_headers": headers, "response": lines}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def wait_until_healthy(port: int) -> None:
    for _ in range(200):
        try:
            if record(port, {"method": "GET", "path": "/health"})["status"] == 200:
                return
        except ConnectionError:
            pass
        time.sleep(0.05)
    sys.exit("etcd did not start")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    port = free_port()
    url, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as data:
        flags = ["--data-dir", data, "--log-level", "error", "--listen-client-urls", url, "--advertise-client-urls", url]
        flags += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
        with subprocess.Popen([sys.argv[1], *flags, "--unsafe-no-fsync"]) as etcd:
            try:
                wait_until_healthy(port)
                version = record(port, {"method": "GET", "path": "/version"})["response"][0]
                print(f"# Recorded by tests/external/record_etcd_gateway.py from {version}")
                for case in cases():
                    recorded = record(port, case)
                    if "standard" in case and recorded["status"] == 400:
                        recorded = record(port, case | {"body": case["standard"]}) | {"body": recorded["body"]}
                    print(json.dumps(recorded, separators=(",", ":")))
            finally:
                etcd.kill()


if __name__ == "__main__":
    main()
