//! Tests of [`larder_engine::internal::request_id`].

use bytes::BytesMut;
use larder_base::ids::ClientId;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_keyspace::Scope;

#[test]
fn request_ids_round_trip() {
    let request_id = RequestId { client: ClientId(3 << 40 | 7), number: u64::MAX };
    for answer in [Answer::Follows, Answer::Lost, Answer::Given(b"1234", b"+OK\r\n")] {
        let mut out = BytesMut::new();
        request_id.encode(&mut out, Scope::All, answer);
        assert_eq!(encoded_batch::scope(&out), Scope::All);
        let mut reader = BatchReader::new(&out);
        let command = reader.next_command().unwrap().unwrap();
        assert_eq!(RequestId::read(command.spec, command.args), Some((request_id, answer)));
    }
}
