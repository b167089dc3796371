//! Tests for parsing and formatting routes.

use super::*;

const LOGIN: &str = "ada:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/";

#[test]
fn every_option_round_trips() {
    let text = format!(
        "app.example.com/api,port=8080,strip,redirect=example.com,tls=internal,protocol=h2c,\
         timeout=90s,max-body=10M,sticky,compress,auth={LOGIN},allow=10.0.0.0/8,allow=::1/128,\
         request-header=x-a:,\"response-header=alt-svc:h3=\"\":443\"\", clear\""
    );
    let parsed = route(&text).unwrap();
    assert_eq!((parsed.path.as_str(), parsed.port, parsed.strip), ("/api", 8080, true));
    assert_eq!((parsed.timeout_ms, parsed.max_body_bytes), (Some(90_000), Some(10 << 20)));
    assert_eq!(parsed.auth, [LOGIN]);
    assert_eq!(parsed.request_headers["x-a"], "");
    assert_eq!(parsed.response_headers["alt-svc"], "h3=\":443\", clear");
    assert_eq!(format_route(&parsed), text);
}

#[test]
fn common_variants_are_normalized() {
    for (input, expected) in [
        (" App.Example.COM. ", "app.example.com"),
        ("a.example.com/", "a.example.com"),
        ("a.example.com/Api/, PORT = 81 ,strip=false,", "a.example.com/Api,port=81"),
        ("*.example.com,tls=OFF", "*.example.com,tls=off"),
        ("[2001:DB8:0::1]/a", "2001:db8::1/a"),
        ("*,allow=10.1.2.3/8,allow=192.0.2.1", "*,allow=10.0.0.0/8,allow=192.0.2.1/32"),
        ("a.test,redirect=B.test./", "a.test,redirect=b.test"),
        ("a.test,response-header=\"Vary: A, B\"", "a.test,\"response-header=vary:A, B\""),
        ("a.test,max-body=0,timeout=1500ms", "a.test,timeout=1500ms,max-body=0"),
    ] {
        assert_eq!(
            route(input).map(|parsed| format_route(&parsed)).as_deref(),
            Ok(expected),
            "{input}"
        );
    }
    assert_eq!(route_identity("A.test/x/,port=1"), route("a.test/x"));
}

#[test]
fn errors_suggest_valid_syntax() {
    for (input, advice) in [
        ("https://a.test/api/", "write `a.test/api`"),
        ("http://a.test", "`a.test,tls=off`"),
        ("a.test:8080/api", "`a.test/api,port=8080`"),
        ("a.test/api/*", "write `a.test/api`"),
        ("a.test/*", "write `a.test`"),
        ("/api", "begins with a host"),
        ("host=a.test", "begins with a host"),
        ("", "begins with a host"),
        ("a.test,b.test", "a route of its own"),
        ("a.test,prot=80", "did you mean `port`"),
        ("a.test,max_body=1M", "did you mean `max-body`"),
        ("a.test,colour=red", "use port, strip"),
        ("a.test,port", "as in port=8080"),
        ("a.test,port=0", "1-65535"),
        ("a.test,port=1,port=2", "twice"),
        ("a.test,tls=on", "auto, dns, internal or off"),
        ("a.test,timeout=5", "5s"),
        ("a.test,allow=10.0.0.0/8,10.1.0.0/16", "each range needs"),
        ("a.test,allow=office", "10.0.0.0/8"),
        ("a.test,response-header=Vary:Origin,Accept", "needs quotes"),
        ("a.test,request-header=X-A=1", "NAME:VALUE"),
        ("a.test,request-header=Upgrade:x", "belongs to the connection"),
        ("a.test,redirect=https://b.test", "write `b.test`"),
        ("a.test,redirect=https://b.test/x", "write `b.test`"),
        ("a.test,redirect=b.test/x", "a whole host"),
        ("a.test,\"auth=x", "closing quote"),
        ("bücher.example", "punycode"),
        ("a.test/a/../b", "whole segments"),
    ] {
        let error = route(input).unwrap_err();
        assert!(error.contains(advice), "{input}: {error}");
    }
}

#[test]
fn errors_do_not_reveal_passwords() {
    for input in ["a.test,auth=ada:hunter2".to_owned(), format!("a.test,auth={LOGIN},bo:hunter2")] {
        let error = route(&input).unwrap_err();
        assert!(error.contains("auth") && !error.contains("hunter2"), "{error}");
    }
}
