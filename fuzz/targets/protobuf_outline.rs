#![no_main]

windlass_fuzz::target!(protobuf_outline);
