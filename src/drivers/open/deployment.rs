//! Lets a connection to RabbitMQ create and list its queues over the management API.

use std::sync::Arc;

use super::schemes::virtual_host;
use super::{Connector, invalid};
use crate::broker::Deploy;
use crate::codec::queue::is_dead_letter_queue;
use crate::drivers::rabbitmq::admin::{Admin, Deployment, Scope};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::connecting::first_connect::FirstConnect;
use crate::error::Result;

impl Connector {
    /// Creates queues on RabbitMQ with [`admin`](crate::admin), so that they get the policies and the dead-letter limits
    /// of `deployment`. Other brokers log a warning, and create their queues as usual.
    ///
    /// [`connect`](Self::connect) first creates the virtual host and the user of the deployment.
    /// [`create_queues`](crate::Broker::create_queues) and `create_queue` add their queues to the deployment, and create
    /// the missing ones. Queues and users that exist stay as they are, apart from the
    /// [default limits of windlass 0.1](crate::admin#existing-queues). Their differences are logged as warnings, and
    /// [`Admin::apply`] updates them. This call includes [`management_api`](Self::management_api).
    ///
    /// ```no_run
    /// # async fn deploy(url: String, admin_password: String) -> windlass::Result<()> {
    /// use windlass::Connector;
    /// use windlass::admin::{Admin, Deployment};
    /// use windlass::connection::Settings;
    ///
    /// let admin = Admin::new("https://rabbit-1:15671", "admin", admin_password);
    /// let deployment = Deployment::default().dead_letter_max_age_days(7);
    /// let broker = Connector::new(Settings::new(url)).admin(admin, deployment).connect().await?;
    /// broker.create_queues(["orders", "parcels"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A deployment in the default virtual host `/` takes the one of the URL. If it names another one than the URL,
    /// `connect` returns `Invalid`. `connect` also has the errors of [`Admin::apply`].
    pub fn admin(self, admin: Admin, deployment: Deployment) -> Self {
        let mut connector = self.management_api(admin.clone());
        connector.prepare =
            Some(Arc::new(move |endpoint| Box::pin(prepare(admin.clone(), deployment.clone(), endpoint))));
        connector
    }

    /// Lets [`list_queues`](crate::Broker::list_queues) use the management API of RabbitMQ, because AMQP cannot list
    /// queues. An [overview](crate::overview) then also has the delayed messages and those in flight.
    ///
    /// This changes nothing on the broker. The user needs the tag `management`, and access to the virtual host. Other
    /// brokers ignore it.
    pub fn management_api(mut self, admin: Admin) -> Self {
        self.find_catalog = Some(Arc::new(move |endpoint| {
            let api = Arc::new((admin.clone(), virtual_host(&endpoint.url)?.to_owned()));
            Some(Box::new(move || {
                let api = Arc::clone(&api);
                Box::pin(async move { api.0.list_queues(&api.1).await })
            }))
        }));
        self
    }
}

/// Creates the parts of a deployment that a connection needs. Returns the function that creates the rest.
async fn prepare(admin: Admin, deployment: Deployment, endpoint: Endpoint) -> Result<Option<Deploy>> {
    let Some(vhost) = virtual_host(&endpoint.url) else {
        let scheme = &endpoint.url.scheme;
        tracing::warn!(
            target: "windlass::admin", scheme,
            "ignoring the `Deployment`, because it applies only to RabbitMQ"
        );
        return Ok(None);
    };
    let deployment = deployment.in_vhost(vhost).map_err(|own| {
        invalid(format!(
            "the `Deployment` uses the virtual host {own:?}, but the URL uses {vhost:?}; use the same \
             virtual host in both"
        ))
    })?;
    deployment.check("open")?;
    let access = deployment.access();
    FirstConnect::new(&endpoint).run(|| admin.apply_within(Scope::Missing, &access)).await?;
    Ok(Some(Box::new(move |queues| {
        // A deployment has a dead-letter queue only as a part of its queue.
        let queues = queues.iter().filter(|queue| !is_dead_letter_queue(queue));
        let (admin, deployment) = (admin.clone(), queues.fold(deployment.clone(), Deployment::queue));
        Box::pin(async move { admin.apply_within(Scope::Missing, &deployment).await.map(drop) })
    })))
}
