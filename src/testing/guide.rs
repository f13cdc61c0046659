// Shows the manual in rustdoc, and compiles its examples as doctests.
//
// Each page defines its links as relative paths, for readers of the repository. The first definition of a label wins, so
// `guide/links.md` comes before each page, and replaces those paths with intra-doc links.

#![doc = include_str!("guide/links.md")]
#![doc = include_str!("../../docs/README.md")]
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
        #[doc = include_str!(concat!("../../docs/", $($directory,)? stringify!($name), ".md"))]
        pub mod $name {}
    };
}

/// Declares the page of each broker. It is always shown, but its examples compile only with the broker's feature.
macro_rules! broker_pages {
    ($directory:literal) => {
        #[cfg(any(not(doctest), feature = "amqp10"))]
        page!($directory, amqp10);
        #[cfg(any(not(doctest), feature = "bullmq"))]
        page!($directory, bullmq);
        #[cfg(any(not(doctest), feature = "kafka"))]
        page!($directory, kafka);
        #[cfg(any(not(doctest), feature = "nats"))]
        page!($directory, nats);
        #[cfg(any(not(doctest), feature = "postgres"))]
        page!($directory, postgres);
        #[cfg(any(not(doctest), feature = "rabbitmq"))]
        page!($directory, rabbitmq);
        #[cfg(any(not(doctest), feature = "redis"))]
        page!($directory, redis);
        #[cfg(any(not(doctest), feature = "sqlite"))]
        page!($directory, sqlite);
        #[cfg(any(not(doctest), feature = "sqs"))]
        page!($directory, sqs);
    };
}

page!(architecture);
page!(concepts);
page!(concurrency);
page!(connecting);
page!(defaults);
page!(failures);
page!(first_consumer);
page!(from_lapin);
page!(idempotency);
#[cfg(not(doctest))] // `tests/integration` compiles its examples, which need the exporters
page!(monitoring);
page!(on_call);
page!(on_result);
page!(ordering);
#[cfg(not(doctest))] // `tests/integration` compiles its examples, which need the codecs of the registry
page!(payloads);
page!(performance);
page!(production);
page!(publishing);
page!(streams);
page!(testing);
page!(topologies);
page!(troubleshooting);
page!(upgrading);
page!(writing_a_source);

#[doc = include_str!("guide/links.md")]
#[doc = include_str!("../../CHANGELOG.md")]
pub mod changelog {}

#[doc = include_str!("guide/links.md")]
#[doc = include_str!("../../docs/brokers.md")]
pub mod brokers {
    broker_pages!("brokers/");
}

/// The details beside the guide. The [index](crate::guide#reference) groups these pages by task.
pub mod reference {
    broker_pages!("reference/");
    page!("reference/", automatic);
    page!("reference/", benchmarks);
    page!("reference/", cli);
    page!("reference/", connecting);
    #[cfg(not(doctest))] // `tests/integration` compiles its examples, which need `sentry`
    page!("reference/", deployment);
    page!("reference/", design);
    page!("reference/", existing_queues);
    page!("reference/", hosting);
    page!("reference/", idempotency);
    page!("reference/", limits);
    page!("reference/", memory);
    page!("reference/", monitoring);
    page!("reference/", ordering);
    page!("reference/", outages);
    page!("reference/", poison_messages);
    page!("reference/", producers);
    page!("reference/", publishing);
    page!("reference/", replicas);
    page!("reference/", retries);
    page!("reference/", schedules);
    page!("reference/", shutdown);
    page!("reference/", sources);
    page!("reference/", streams);
    page!("reference/", testing);
    page!("reference/", topologies);
    page!("reference/", writing_a_driver);
}

/// The sources of the examples. The [index](crate::guide#examples) says what each one shows.
#[cfg(not(doctest))] // cargo already compiles these files
pub mod examples {
    /// Declares a module that shows the source of an example.
    macro_rules! example {
        ($name:ident, $file:literal) => {
            #[doc = concat!("`examples/", $file, "`\n\n````\n", include_str!(concat!("../../examples/", $file)), "````")]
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
