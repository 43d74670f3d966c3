//! Programs hand futures and clients to tasks, whatever threads these run on.

use larder_client::{
    Batch, Client, ClusterClient, Connection, Error, Event, Larder, Messages, NearCache, Scan, Script, Value,
};

fn is_send<T: Send>(_: T) {}
fn is_shared<T: Send + Sync + 'static>() {}

#[test]
fn clients_can_be_shared_and_sent() {
    is_shared::<Larder>();
    is_shared::<NearCache>();
    is_shared::<Script>();
    is_shared::<Error>();
    is_shared::<Event>();
    is_shared::<Messages>();
    is_shared::<Scan<String>>();
    is_shared::<Connection>();
}

/// Never called: it is enough that it compiles.
#[allow(dead_code)]
fn futures_can_be_sent(larder: &Larder, client: &mut Client, cluster: &mut ClusterClient, connection: &mut Connection) {
    let (text, script) = (String::from("k"), Script::new("return 1"));
    let batch = Batch::new();
    // The task needs neither the client nor the text.
    drop(tokio::spawn(larder.call::<Option<String>>(("GET", &text))));
    is_send(larder.run(("SET", &text, 1.5)));
    is_send(larder.pipeline(&batch));
    is_send(larder.transaction::<Value>(&batch));
    is_send(larder.eval::<i64>(&script, &text, ()));
    is_send(larder.subscribe(&text));
    is_send(larder.scan::<String>("*").next());
    is_send(client.call(&[b"PING"]));
    is_send(cluster.call(&[b"PING"]));
    is_send(cluster.scan(None).next());
    is_send(connection.call(&[b"PING"]));
}
