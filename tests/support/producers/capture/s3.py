"""Prints a fixture with the S3 events that moto, a simulator, sends through SNS to SQS."""

import json
import os
from importlib.metadata import version
from typing import Any

import boto3

LOCAL = {"endpoint_url": f"http://127.0.0.1:{os.environ['MOTO_PORT']}", "region_name": "us-east-1"}
s3 = boto3.client("s3", **LOCAL)
sns = boto3.client("sns", **LOCAL)
sqs = boto3.client("sqs", **LOCAL)


def subscribe(topic: str, name: str, raw: bool) -> str:
    url = sqs.create_queue(QueueName=name)["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": json.dumps(raw)})
    return url


def receive(url: str) -> dict[str, Any]:
    [message] = sqs.receive_message(QueueUrl=url, MessageAttributeNames=["All"], WaitTimeSeconds=10)["Messages"]
    sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    return {"body": message["Body"], "attributes": message.get("MessageAttributes", {})}


def main() -> None:
    topic = sns.create_topic(Name="uploads")["TopicArn"]
    wrapped = subscribe(topic, "uploads", raw=False)
    raw_topic = sns.create_topic(Name="uploads-raw")["TopicArn"]
    raw = subscribe(raw_topic, "uploads-raw", raw=True)
    rule = {"Id": "uploads", "TopicArn": topic, "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"]}

    s3.create_bucket(Bucket="shop")
    s3.put_object(Bucket="shop", Key="orders/8.json", Body=b'{"id":8}')
    s3.put_bucket_notification_configuration(Bucket="shop", NotificationConfiguration={"TopicConfigurations": [rule]})
    s3.put_object(Bucket="shop", Key="orders/7.json", Body=b'{"id":7}')
    s3.delete_object(Bucket="shop", Key="orders/8.json")

    messages = {}
    for name in ["test_event", "created", "removed"]:
        messages[name] = receive(wrapped)
        # moto drops the events that S3 itself sends to a raw subscription, so the same text is published again.
        sns.publish(TopicArn=raw_topic, Message=json.loads(messages[name]["body"])["Message"])
        messages[f"{name}_raw"] = receive(raw)
    library = f"moto {version('moto')} (a simulator of S3, SNS and SQS)"
    print(json.dumps({"library": library, "origin": "captured", "messages": messages}))


main()
