"""Calls Celery tasks with the default settings: protocol 2 and JSON."""

import os

from celery import Celery

app = Celery(broker=f"amqp://127.0.0.1:{os.environ['AMQP_PORT']}", broker_transport_options={"confirm_publish": True})


@app.task(name="shop.tasks.order_created")
def created(id: int) -> None: ...


@app.task(name="shop.tasks.order_cancelled")
def cancelled(id: int) -> None: ...


created.delay(7)
cancelled.delay(8)
created.delay(id=7)
cancelled.delay(id=8)
cancelled.apply_async(kwargs={"id": 8}, countdown=3600)
