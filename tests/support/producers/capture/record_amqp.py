"""Prints a fixture with the messages that a producer has left in RabbitMQ.

Usage: record_amqp.py LIBRARY QUEUE=NAME,NAME… …, with the names in the order of delivery.

Only two things are edited: stack traces are shortened, and Celery's host name is replaced.
"""

import base64
import calendar
import json
import os
import sys
from datetime import datetime
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen

import pika
from pika.spec import Basic, BasicProperties


def queue_arguments(queue: str) -> dict[str, Any]:
    url = f"http://127.0.0.1:{os.environ['MANAGEMENT_PORT']}/api/queues/%2F/{quote(queue, safe='')}"
    login = base64.b64encode(b"guest:guest").decode()
    with urlopen(Request(url, headers={"Authorization": f"Basic {login}"}), timeout=30) as response:
        return json.load(response)["arguments"]


def describe(queue: str, delivery: Basic.Deliver, properties: BasicProperties, body: bytes) -> dict[str, Any]:
    fields = {name: value for name, value in vars(properties).items() if value is not None}
    headers = fields.pop("headers", {})
    if trace := headers.get("x-exception-stacktrace"):
        headers["x-exception-stacktrace"] = "\n".join(trace.splitlines()[:3])
    if origin := headers.get("origin"):
        headers["origin"] = origin.partition("@")[0] + "@producer"
    message = {
        "queue": queue,
        "exchange": delivery.exchange,
        "routing_key": delivery.routing_key,
        "properties": fields,
        "headers": headers,
    }
    if b"\0" in body:
        message["body_base64"] = base64.b64encode(body).decode()
    else:
        message["body"] = body.decode()
    if "x-death" in headers:
        [death] = headers["x-death"]
        message["through"] = {
            "exchange": death["exchange"],
            "routing_key": death["routing-keys"][0],
            "queue": death["queue"],
            "arguments": queue_arguments(death["queue"]),
        }
    return message


def unix_seconds(time: datetime) -> int:
    return calendar.timegm(time.utctimetuple())


def main(library: str, *expected: str) -> None:
    messages = {}
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", int(os.environ["AMQP_PORT"]))) as connection:
        for argument in expected:
            queue, names = argument.split("=")
            deliveries = connection.channel().consume(queue, auto_ack=True, inactivity_timeout=30)
            for name in names.split(","):
                delivery, properties, body = next(deliveries)
                if delivery is None:
                    sys.exit(f"the message {name} did not arrive in {queue}")
                messages[name] = describe(queue, delivery, properties, body)
    print(json.dumps({"library": library, "origin": "captured", "messages": messages}, default=unix_seconds))


main(*sys.argv[1:])
