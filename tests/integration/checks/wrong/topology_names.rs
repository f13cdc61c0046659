fn main() {
    let _ = windlass::topology::QueueSpec::new("orders").ttl(std::time::Duration::from_mins(1));
}
