#![no_main]

windlass_fuzz::target!(lz4_body);
