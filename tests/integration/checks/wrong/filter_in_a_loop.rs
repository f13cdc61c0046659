use windlass::dead_letters::DeadLetters;
use windlass::live::WaitingMessages;
use windlass::*;

async fn purge(broker: &Broker, ids: Vec<String>) -> Result<u64> {
    let mut letters = DeadLetters::new(broker, "orders").cause("terminal");
    for id in ids {
        letters = letters.id(id);
    }
    Ok(letters.purge().await?.done)
}

async fn delete(broker: &Broker, customers: Vec<u64>) -> Result<u64> {
    let mut messages = WaitingMessages::new(broker, "orders").kind("reminder");
    for customer in customers {
        messages = messages.key(customer);
    }
    messages.plan_delete().await?.run().await
}

/// This would also select the customer of one pair with the cause of another.
fn select(letters: DeadLetters, pairs: Vec<(u64, String)>) -> DeadLetters {
    letters.any_of(pairs, |letters, (customer, cause)| letters.key(customer).cause(cause))
}

fn main() {}
