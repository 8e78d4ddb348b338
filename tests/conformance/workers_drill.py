"""Real gunicorn and Celery workers share a lock through a balancer while a node is cut off. Run `make drill NAME=workers`."""

import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from cluster import PATIENCE, Cluster, until
from kontiki_kv import Client

REQUESTS = 40


def test_workers_share_a_lock(tmp_path):
    def start(command, **options):
        server = subprocess.Popen([sys.executable, "-m", *command.split()], cwd=tmp_path, env=environment, **options)
        cluster.callback(server.wait, PATIENCE)
        cluster.callback(server.terminate)

    def request(path):
        started = time.monotonic()
        with closing(HTTPConnection(*listener.getsockname(), timeout=PATIENCE)) as connection:
            connection.request("GET", path)
            assert connection.getresponse().status == 200
        return time.monotonic() - started

    def count(key):
        return int(row.value) if (row := db.get(key)) else 0

    with Cluster(tmp_path, can_cut=True) as cluster, socket.create_server(("127.0.0.1", 0)) as listener:
        cluster.create()
        ready = list(cluster.nodes)
        db = cluster.enter_context(Client(ready[-1], timeout=PATIENCE))
        db.put("total", "0")
        (tmp_path / "queue").mkdir()
        environment = {
            "BALANCER": cluster.proxy.add_balancer(lambda: ready[0]),
            "HOME": str(tmp_path),
            "PYTHONPATH": f"{Path(__file__).parent}:{os.environ['PYTHONPATH']}",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        start(f"gunicorn --preload -k gevent -w 2 -b fd://{listener.fileno()} workers_app:web", pass_fds=[listener.fileno()])
        start("celery -A workers_app.celery worker -c 2 --without-mingle --without-gossip --without-heartbeat")
        request("/")
        until(lambda: count("celery"), "Celery works")

        with ThreadPoolExecutor(4) as pool:
            seconds = pool.map(request, ["/"] * (REQUESTS - 1))
            until(lambda: count("gunicorn") >= REQUESTS // 4, "the workers compete")
            node = ready.pop(0)
            cluster.peers.cut_off(node, cluster.servers[node].pid)
            assert count("gunicorn") < REQUESTS, "the node was cut off too late"
            print(f"the slowest request took {max(seconds):.1f} s, including its wait for the lock")
        until(lambda: count("celery") == REQUESTS, "all tasks have succeeded")
        assert (count("gunicorn"), count("total")) == (REQUESTS, 2 * REQUESTS)

        request("/overrun")
        until(lambda: db.get("overrunning"), "the task holds the lock")
        request("/")
        until(lambda: count("total") == 2 * REQUESTS + 2 and not list(db.scan("job")), "the time limit has released the lock")
