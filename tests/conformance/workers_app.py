"""The application of `workers_drill.py`. Its client connects before gunicorn and Celery fork their workers."""

import os
import time

from celery import Celery

from kontiki_kv import Batch, Client

db = Client(os.environ["BALANCER"]).namespace("default")
celery = Celery(broker="filesystem://")
celery.conf.update(
    broker_transport_options={"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.1},
    worker_prefetch_multiplier=50,
    worker_enable_remote_control=False,
)


def increment(server):
    """Loses an update unless the lock excludes all other workers, and fails if the lock is lost."""
    with db.lock("job") as lock:
        total = int(db.get("total").value)
        time.sleep(0.05)
        db.write(Batch().guard(lock).put("total", str(total + 1)).add(server))


@celery.task
def job():
    increment("celery")


@celery.task(soft_time_limit=3)
def overrun():
    with db.lock("job", ttl=3600):
        while True:
            db.put("overrunning", "yes")


def web(request, respond):
    if request["PATH_INFO"] == "/overrun":
        overrun.delay()
    else:
        job.delay()
        increment("gunicorn")
    respond("200 OK", [])
    return []
