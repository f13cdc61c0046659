#![no_main]

windlass_fuzz::target!(sqs_message);
