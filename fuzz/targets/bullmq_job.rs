#![no_main]

windlass_fuzz::target!(bullmq_job);
