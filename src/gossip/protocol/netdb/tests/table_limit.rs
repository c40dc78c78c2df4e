//! The limit of tables in a network.

use std::time::Duration;

use super::net::{APP, TestNetwork, key};
use crate::{
    model::{TableName, Value},
    netdb::{PutMode, WriteError},
};

#[test]
fn nodes_that_exceed_the_limit_together_converge_and_deletions_make_room() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    for number in 0..4_096 {
        put(&mut net, 1, number).unwrap();
    }
    put(&mut net, 2, 4_096).unwrap();

    net.run(Duration::from_secs(3));

    assert_eq!(net.root(1), net.root(2));
    assert_eq!(put(&mut net, 2, 5_000), Err(WriteError::Backpressure));

    for number in 0..2 {
        let db = net.dbs.get_mut(&1).unwrap();
        db.delete(net.now, (APP, &table(number), &key("k")))
            .unwrap();
    }
    net.run(Duration::from_secs(5));
    put(&mut net, 2, 5_000).unwrap();
    net.run(Duration::from_secs(1));

    assert_eq!(
        net.dbs[&1].list(APP, Some(&table(5_000)))[0].table,
        table(5_000)
    );
    assert_eq!(net.dbs[&1].list(APP, Some(&table(1))), []);
}

fn table(number: u32) -> TableName {
    TableName::new(&format!("t{number}")).unwrap()
}

fn put(net: &mut TestNetwork, node: u64, number: u32) -> Result<(), WriteError> {
    let db = net.dbs.get_mut(&node).unwrap();
    let address = (APP, &table(number), &key("k"));
    db.put(net.now, address, &Value::new("v")?, PutMode::Create)
        .map(drop)
}
