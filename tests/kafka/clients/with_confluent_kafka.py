"""Produces to three partitions, and consumes them with a group of two members. Argument: the address of a broker.

Prints a line when half of the records are acknowledged, and another when half are consumed."""

import sys

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

RECORDS = 100_000
BROKER = {"bootstrap.servers": sys.argv[1]}

admin = AdminClient(BROKER)
admin.create_topics([NewTopic("events", 3, 3, config={"retention.ms": "3600000"})])["events"].result()
assert len(admin.describe_cluster().result().nodes) == 3
try:
    Producer({**BROKER, "transactional.id": "a"}).init_transactions(60)
    sys.exit("a transaction has begun")
except KafkaException as error:
    assert error.args[0].fatal(), error


def halfway():
    """Lets the test kill a node."""
    print("halfway", flush=True)
    input()


outcomes = []
producer = Producer({**BROKER, "enable.idempotence": True, "compression.type": "zstd", "batch.num.messages": 100})
for number in range(RECORDS):
    producer.produce("events", str(number), partition=number % 3, on_delivery=lambda error, _: outcomes.append(error))
    while len(producer) > 5000:
        producer.poll(1)
    if number == RECORDS // 2:
        halfway()
producer.flush()
assert outcomes == [None] * RECORDS

GROUP = {"group.id": "audit", "auto.offset.reset": "earliest", "partition.assignment.strategy": "cooperative-sticky"}
consumers = [Consumer({**BROKER, **GROUP, "heartbeat.interval.ms": 200}) for _ in range(2)]
found = [[], [], []]


def consume_until(is_done, at_once):
    while not is_done():
        for record in (record for consumer in consumers for record in consumer.consume(at_once, 0.05)):
            assert record.error() is None and record.offset() == len(found[record.partition()]), record.error()
            found[record.partition()].append(int(record.value()))


for consumer in consumers:
    consumer.subscribe(["events"])
consume_until(lambda: sorted(len(consumer.assignment()) for consumer in consumers) == [1, 2], 1)
consume_until(lambda: sum(map(len, found)) >= RECORDS // 2, 1000)
halfway()
consume_until(lambda: sum(map(len, found)) == RECORDS, 1000)
assert found == [list(range(partition, RECORDS, 3)) for partition in range(3)]
for consumer in consumers:
    consumer.close()

admin = AdminClient(BROKER)
[settings] = admin.describe_configs([ConfigResource("topic", "events")]).values()
assert settings.result()["retention.ms"].value == "3600000"
