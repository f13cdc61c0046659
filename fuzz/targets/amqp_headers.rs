#![no_main]

windlass_fuzz::target!(amqp_headers);
