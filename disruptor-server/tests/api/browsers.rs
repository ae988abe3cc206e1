//! Requests from browsers, sent directly or through a proxy that replaces `Host`.

use disruptor_server::{Role, Token};
use testkit::write_file;

use crate::client::{EVENTS, Requests, Starting, local, new_directory, start_fresh};

const SAME_ORIGIN: &str = "Sec-Fetch-Site: same-origin";

#[test]
fn pages_of_an_allowed_origin_can_read_errors_and_use_every_method() {
    let scratch = new_directory();
    let file = scratch.join("config.toml");
    write_file(&file, "server.origins = ['https://shop.example']\n");
    let (secret, token) = Token::generate("shop", Role::Read).expect("random");
    let builder = local(scratch.join("data"));
    let server = builder.config(&file).token(token).started();
    let (origin, token) = ("Origin: https://shop.example", format!("Authorization: BEARER {secret}"));
    for (method, header, status) in [("GET", "Accept: */*", 401), ("POST", &token, 403), ("GET", &token, 404)]
    {
        let answer = server.call(&format!("{method} {EVENTS}"), &[origin, header], b"").expect(status);
        assert_eq!(answer.header("access-control-allow-origin"), Some("https://shop.example"));
        assert!(answer.header("access-control-expose-headers").is_some_and(|it| it.contains("retry-after")));
    }
    let asks = [origin, "Access-Control-Request-Method: PUT", "Access-Control-Request-Headers: traceparent"];
    let allowed = server.call("OPTIONS /api/v1/disruptor/orders", &asks, b"").expect(204);
    assert!(allowed.header("access-control-allow-methods").is_some_and(|it| it.contains("PUT")));
    assert_eq!(allowed.header("access-control-allow-headers"), Some("traceparent"));

    let status = |headers: &[&str]| server.call("GET /api/v1/disruptor", headers, b"");
    status(&[&token, "Origin: https://proxy.example", SAME_ORIGIN]).expect(200);
    let foreign =
        status(&[&token, "Origin: https://other.example", "Sec-Fetch-Site: cross-site"]).expect(403);
    assert_eq!(foreign.header("access-control-allow-origin"), None);
}

#[test]
fn without_tokens_only_a_local_proxy_needs_no_configuration_but_the_dashboard_loads_behind_any() {
    let (_scratch, server) = start_fresh();
    let status = |request: &str, headers: &[&str]| server.call(request, headers, b"1").status;
    let publish = format!("POST {EVENTS}");
    assert_eq!(status(&publish, &["Origin: http://localhost:81", SAME_ORIGIN]), 200);
    assert_eq!(status(&publish, &["Origin: http://localhost:81", "Sec-Fetch-Site: same-site"]), 403);
    assert_eq!(status(&publish, &["Origin: https://proxy.example", SAME_ORIGIN]), 403);
    assert_eq!(status("GET /page/main.js", &["Origin: http://proxy.example"]), 200);
    assert_eq!([status(&publish, &["Origin: http://ü"]), status(&publish, &["Host: ü"])], [403, 421]);
}
