//! Lists the queues of a virtual host, with the numbers that AMQP does not reveal.

use std::time::UNIX_EPOCH;

use serde_json::Value;

use super::api::Api;
use super::reports::read;
use super::{Admin, Deployment};
use crate::broker::ListedQueue;
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = "list queues";

const COLUMNS: &str = "name,type,arguments,effective_policy_definition,consumers,head_message_timestamp,\
    messages_ready,messages_unacknowledged,messages_delayed,messages_dlx,message_stats";

impl Admin {
    pub(crate) async fn list_queues(&self, vhost: &str) -> Result<Vec<ListedQueue>> {
        let (api, mut found) = (Api::new(self, &Deployment::default(), OPERATION)?, Vec::new());
        for number in 1.. {
            let query = format!("page={number}&page_size=500&columns={COLUMNS}");
            let mut page = api.get_with(&["queues", vhost], Some(&query)).await?.ok_or_else(|| {
                let text = format!(
                    "the management API cannot find virtual host {vhost:?}; check that its URL and the \
                     broker URL point to the same cluster"
                );
                Error::new(ErrorKind::Refused, OPERATION).with_message(text).with_transient(false)
            })?;
            found.append(page.get_mut("items").and_then(Value::as_array_mut).unwrap_or(&mut Vec::new()));
            if page["page_count"].as_u64().is_none_or(|count| count <= number) {
                break;
            }
        }
        Ok(read(&found, self.clock.wall().duration_since(UNIX_EPOCH).unwrap_or_default()))
    }
}
