use windlass::*;

const ORDERS: Queue<u32> = Queue::new("orders");

fn create(broker: &Broker) {
    drop(broker.create_queues(ORDERS));
}

fn main() {}
