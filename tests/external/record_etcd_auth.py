#!/usr/bin/env python3
"""Records a real etcd's responses to the calls in `tests/integration/etcd/golden/auth.jsonl`, and rewrites that file.

Usage: record_etcd_auth.py HOST:PORT, with the address of an empty etcd. The calls go through its JSON gateway.
"""

import base64
import http.client
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

RECORDING = Path(__file__).resolve().parents[2] / "tests/integration/etcd/golden/auth.jsonl"
PATHS = {
    "Auth.AuthEnable": "auth/enable",
    "Auth.AuthDisable": "auth/disable",
    "Auth.AuthStatus": "auth/status",
    "Auth.UserChangePassword": "auth/user/changepw",
    "Auth.UserGrantRole": "auth/user/grant",
    "Auth.UserRevokeRole": "auth/user/revoke",
    "Auth.RoleGrantPermission": "auth/role/grant",
    "Auth.RoleRevokePermission": "auth/role/revoke",
    "KV.Compact": "kv/compaction",
    "Watch.Watch": "watch",
}
OF_THE_SERVER = {"cluster_id", "member_id", "raft_term"}


def path_of(name: str) -> str:
    usual = name.replace(".Lease", ".").replace(".Member", ".member.").replace(".User", ".user.").replace(".Role", ".role.")
    return "/v3/" + PATHS.get(name, usual.replace(".", "/").lower())


def converted(value: Any, change: Callable[[str], str], loose: list[str], field: str = "") -> Any:
    """Applies `change` to the bytes fields, drops the fields that identify the server, and blanks the `loose` ones."""
    if field in loose:
        return "~"
    if isinstance(value, dict):
        return {name: converted(inner, change, loose, name) for name, inner in value.items() if name not in OF_THE_SERVER}
    if isinstance(value, list):
        return [converted(inner, change, loose, field) for inner in value]
    return change(value) if field in {"key", "range_end", "value", "keys"} else value


def record(addr: str, case: dict[str, Any], tokens: dict[str, str]) -> dict[str, Any]:
    request = converted(case["req"], lambda text: base64.b64encode(text.encode("latin-1")).decode(), [])
    headers = {"Authorization": tokens.get(case["as"], case["as"])} if "as" in case else {}
    connection = http.client.HTTPConnection(addr, timeout=5)
    connection.request("POST", path_of(case["do"]), json.dumps(request), headers)
    response = connection.getresponse()
    answer = json.loads(response.readline())
    connection.close()
    asked = {name: value for name, value in case.items() if name not in {"reply", "error"}}
    if response.status != 200:
        return asked | {"error": {"code": answer["code"], "message": answer["message"]}}
    if "keep" in case:
        tokens[case["keep"]] = answer["token"]
    loose = ["token", *case.get("loose", [])]
    return asked | {
        "reply": converted(answer.get("result", answer), lambda text: base64.b64decode(text).decode("latin-1"), loose)
    }


def main() -> None:
    tokens: dict[str, str] = {}
    lines = RECORDING.read_text().splitlines()
    lines = [json.dumps(record(sys.argv[1], json.loads(line), tokens)) if line.startswith("{") else line for line in lines]
    RECORDING.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
