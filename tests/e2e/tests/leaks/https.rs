//! The plain HTTP routes of a secure member.

use std::error::Error;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use holdfast_e2e::addresses::Address;
use http::Method;
use serde_json::Value;

pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// One connection of a user. It closes when this and all its requests are dropped.
pub struct Https {
    address: Address,
    sender: SendRequest<Bytes>,
}

impl Https {
    pub async fn connect(address: &Address) -> Outcome<Https> {
        let (sender, connection) = h2::client::handshake(address.handshake().await?).await?;
        tokio::spawn(connection);
        Ok(Https { address: address.clone(), sender })
    }

    /// Sends a request to `/v1/locks/VERB`, and does not wait for its answer.
    pub async fn begin(&self, verb: &str, fields: &Value) -> Outcome<ResponseFuture> {
        self.send(Method::POST, &format!("/v1/locks/{verb}"), fields.to_string()).await
    }

    /// The answer of `/v1/locks/VERB`. A status other than the `expected` ones is an error.
    pub async fn call(&self, verb: &str, fields: &Value, expected: &[u16]) -> Outcome<Value> {
        Ok(serde_json::from_str(&read(self.begin(verb, fields).await?, expected).await?)?)
    }

    pub async fn metric(&self, name: &str) -> Outcome<u64> {
        let page = read(self.send(Method::GET, "/metrics", String::new()).await?, &[200]).await?;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.ok_or("the metric is missing")?.parse()?)
    }

    async fn send(&self, method: Method, path: &str, body: String) -> Outcome<ResponseFuture> {
        let token = self.address.token().await?.expect("the address has a user");
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.address.url()))
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json")
            .body(())?;
        let (response, mut stream) =
            self.sender.clone().ready().await?.send_request(request, false)?;
        // The member may have answered already. The response reports any other failure.
        _ = stream.send_data(body.into(), true);
        Ok(response)
    }
}

async fn read(response: ResponseFuture, expected: &[u16]) -> Outcome<String> {
    let (head, mut body) = response.await?.into_parts();
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await.transpose()? {
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    let text = String::from_utf8(bytes)?;
    match expected.contains(&head.status.as_u16()) {
        true => Ok(text),
        false => Err(format!("{}: {text}", head.status).into()),
    }
}
