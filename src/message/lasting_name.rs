//! Names a message by its content, in a way that other processes and later versions can repeat.

use uuid::Uuid;

use super::Message;
use super::amqp::Properties;
use super::recent::OF_DELIVERY;

impl Message {
    /// Returns a hash that all deliveries of this message share. It is stored, so it must never change.
    ///
    /// It includes the body, because publishers may use an id twice. Without an id, the headers help to tell messages apart.
    pub(crate) fn lasting_name(&self) -> u128 {
        let add = |name: Uuid, part: &[u8]| Uuid::new_v5(&name, part);
        let published_at = self.metadata::<Properties>().and_then(|properties| properties.timestamp);
        let mut name = add(add(Uuid::nil(), self.body()), &published_at.unwrap_or(0).to_be_bytes());
        name = add(name, self.key_in_queue().unwrap_or_default().as_bytes());
        if self.is_identified() && !self.has_invented_id() {
            return add(name, self.id().as_bytes()).as_u128();
        }
        let is_from_publisher =
            |header: &str| !OF_DELIVERY.contains(&header) && !header.starts_with("windlass-");
        for (header, value) in self.headers().iter().filter(|(header, _)| is_from_publisher(header)) {
            let number = value.as_i64().map(i64::to_be_bytes);
            let value = value.as_bytes().or(number.as_ref().map(|number| &number[..]));
            name = add(add(name, header.as_bytes()), value.unwrap_or_default());
        }
        name = add(name, self.route().map_or("", |route| &route.key).as_bytes());
        add(name, self.correlation_id().unwrap_or_default().as_bytes()).as_u128()
    }
}

#[test]
fn a_message_without_an_id_has_the_same_name_in_each_delivery() {
    let name = |tenant: i64, returns: i64| {
        let message = Message::without_id("{}".into(), returns > 0).with_header("tenant", tenant);
        message.with_header("x-delivery-count", returns).lasting_name()
    };
    assert_eq!(name(7, 0), name(7, 1));
    assert_ne!(name(7, 1), name(8, 1));
}
