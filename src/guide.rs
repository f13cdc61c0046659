// Shows the manual in rustdoc, and compiles its examples as doctests.
//
// Each page defines its links as relative paths, for readers of the repository. The first definition of a label wins, so
// `guide/links.md` comes before each page, and replaces those paths with intra-doc links.

#![doc = include_str!("guide/links.md")]
#![doc = include_str!("../docs/README.md")]
// The manual also links to items of optional features.
#![cfg_attr(
    not(all(
        feature = "cli",
        feature = "conformance",
        feature = "crash-test",
        feature = "kafka",
        feature = "metrics",
        feature = "schedule"
    )),
    allow(rustdoc::broken_intra_doc_links)
)]

/// Declares a module for the Markdown file of the same name.
macro_rules! page {
    ($($directory:literal,)? $name:ident) => {
        #[doc = include_str!("guide/links.md")]
        #[doc = include_str!(concat!("../docs/", $($directory,)? stringify!($name), ".md"))]
        pub mod $name {}
    };
}

page!(architecture);
page!(automatic);
page!(batches);
page!(concepts);
page!(connecting);
page!(existing_queues);
page!(failures);
page!(first_consumer);
page!(from_a_client_loop);
page!(from_lapin);
page!(hosting);
page!(http);
page!(limits);
page!(monitoring);
page!(on_call);
page!(once);
page!(ordering);
page!(outages);
page!(performance);
page!(poison_messages);
page!(prefetch);
page!(producers);
#[cfg(not(doctest))] // `tests/integration` compiles its examples, which need `sentry`
page!(production);
page!(publishing);
page!(replicas);
page!(schedules);
page!(shutdown);
page!(testing);
page!(topologies);
page!(upgrading);
page!(writing_a_driver);
page!(writing_a_source);

#[doc = include_str!("guide/links.md")]
#[doc = include_str!("../CHANGELOG.md")]
pub mod changelog {}

#[doc = include_str!("guide/links.md")]
#[doc = include_str!("../docs/brokers.md")]
pub mod brokers {
    // Each page is always shown, but its examples compile only with the broker's feature.
    #[cfg(any(not(doctest), feature = "amqp10"))]
    page!("brokers/", amqp10);
    #[cfg(any(not(doctest), feature = "bullmq"))]
    page!("brokers/", bullmq);
    #[cfg(any(not(doctest), feature = "kafka"))]
    page!("brokers/", kafka);
    page!("brokers/", memory);
    #[cfg(any(not(doctest), feature = "nats"))]
    page!("brokers/", nats);
    #[cfg(any(not(doctest), feature = "postgres"))]
    page!("brokers/", postgres);
    #[cfg(any(not(doctest), feature = "rabbitmq"))]
    page!("brokers/", rabbitmq);
    #[cfg(any(not(doctest), feature = "redis"))]
    page!("brokers/", redis);
    #[cfg(any(not(doctest), feature = "sqlite"))]
    page!("brokers/", sqlite);
    #[cfg(any(not(doctest), feature = "sqs"))]
    page!("brokers/", sqs);
}

/// The sources of the examples. The [index](crate::guide#examples) says what each one shows.
#[cfg(not(doctest))] // cargo already compiles these files
pub mod examples {
    /// Declares a module that shows the source of an example.
    macro_rules! example {
        ($name:ident, $file:literal) => {
            #[doc = concat!("`examples/", $file, "`\n\n````\n", include_str!(concat!("../examples/", $file)), "````")]
            pub mod $name {}
        };
    }

    example!(dashboard, "dashboard.rs");
    example!(dead_letters, "dead_letters.rs");
    example!(exactly_once, "exactly_once.rs");
    example!(inbox, "inbox.rs");
    example!(jobs, "jobs.rs");
    example!(monitoring, "monitoring/main.rs");
    example!(on_result, "on_result.rs");
    example!(orders, "orders.rs");
    example!(own_source, "own_source/main.rs");
    example!(partitions, "partitions.rs");
    example!(pipeline, "pipeline.rs");
    example!(plain_loop, "plain_loop.rs");
    example!(quickstart, "quickstart.rs");
    example!(service, "service.rs");
    example!(testing, "testing.rs");
    example!(webhooks, "webhooks.rs");
}
