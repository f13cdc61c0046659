#![no_main]

windlass_fuzz::target!(kafka_record);
