#![no_main]

windlass_fuzz::target!(stored_properties);
