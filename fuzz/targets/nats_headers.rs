#![no_main]

windlass_fuzz::target!(nats_headers);
