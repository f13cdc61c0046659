#![no_main]

windlass_fuzz::target!(redis_entries);
