#![no_main]

windlass_fuzz::target!(amqp10_message);
