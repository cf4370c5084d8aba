"""Produces numbers to all partitions of a topic without a pause, and consumes them with a group.

Arguments: the brokers, the topic, and the number of its partitions. Partition p has the number k * partitions + p at
offset k, unless a record is lost, doubled or out of order. Answers each line of input with "ok" once records that were
produced after that line are consumed from every partition. At the end of input, consumes the rest and prints "done".
Steady.java does the same with Apache Kafka's clients."""

import queue
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

BROKERS, TOPIC, PARTITIONS = sys.argv[1], sys.argv[2], int(sys.argv[3])
CLIENT = {"bootstrap.servers": BROKERS, "log_level": 2, "reconnect.backoff.max.ms": 1000}

producer = Producer({**CLIENT, "enable.idempotence": True, "compression.type": "lz4", "linger.ms": 1})
consumer = Consumer({**CLIENT, "group.id": TOPIC, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 500})
commands: queue.Queue[str] = queue.Queue()
next_offsets = [0] * PARTITIONS
produced = 0


def read_commands() -> None:
    for line in sys.stdin:
        commands.put(line)
    commands.put("")


def check_delivery(error: KafkaError | None, _: Message) -> None:
    assert error is None, error


def consume() -> int:
    """Returns the lowest number that is not consumed yet."""
    for record in consumer.consume(1000, 0):
        assert record.error() is None, record.error()
        partition, offset = record.partition(), record.offset()
        assert int(record.value()) == offset * PARTITIONS + partition, (partition, offset, record.value())
        # A rebalance may repeat records.
        assert offset <= next_offsets[partition], (partition, offset)
        next_offsets[partition] = max(next_offsets[partition], offset + 1)
    return min(offset * PARTITIONS + partition for partition, offset in enumerate(next_offsets))


threading.Thread(target=read_commands, daemon=True).start()
consumer.subscribe([TOPIC])
goal = None
while True:
    if goal is None and not commands.empty():
        if not commands.get():
            break
        goal = produced + 20 * PARTITIONS
    for _ in range(PARTITIONS if len(producer) < 5000 else 0):
        producer.produce(TOPIC, str(produced), partition=produced % PARTITIONS, on_delivery=check_delivery)
        produced += 1
    producer.poll(0)
    lowest = consume()
    if goal is not None and lowest >= goal:
        print("ok", flush=True)
        goal = None
    time.sleep(0.003)

producer.flush()
while consume() < produced:
    time.sleep(0.01)
for partition in range(PARTITIONS):
    assert consumer.get_watermark_offsets(TopicPartition(TOPIC, partition))[1] == produced // PARTITIONS
consumer.close()
print("done", produced, flush=True)
