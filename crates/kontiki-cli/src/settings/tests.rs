//! Tests every setting from every source, in the forms that people write.

use super::*;

fn file(text: &str) -> SettingsFile {
    toml::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn merge(args: ServerArgs, text: &str) -> Result<ServerSettings, Failure> {
    ServerSettings::merge(args, file(text), Path::new("node.toml"), Encoding::Text)
}

#[test]
fn what_is_typed_wins_over_the_file_and_the_file_over_the_default() {
    let args = ServerArgs::default().with("listen", "0.0.0.0:1");
    let text = "data = \"d\"\n\
                listen = \"0.0.0.0:2\"\n\
                http = \"0.0.0.0:3\"\n\
                snapshot_rate = \"8MiB\"\n\
                disk_reserve = \"2GiB\"";
    let settings = merge(args, text).expect("merges");
    assert_eq!(settings.listen, "0.0.0.0:1");
    assert_eq!(settings.http.as_deref(), Some("0.0.0.0:3"));
    assert_eq!((settings.snapshot_rate, settings.disk_reserve), (Some(8 << 20), Some(2 << 30)));
    assert_eq!(
        (settings.cluster_name.as_str(), settings.node_id, settings.partitioning),
        ("", NodeId(1), None)
    );
}

/// A setting, its accepted forms, and their expected meaning. Each form is tested as a string in
/// the settings file, as a native TOML value if it parses as one, and as a flag.
struct Case {
    name: &'static str,
    forms: &'static [&'static str],
    actual: fn(&ServerSettings) -> String,
    expected: &'static str,
}

const CASES: &[Case] = &[
    Case {
        name: "node_id",
        forms: &["3", "n3", " 3 ", "'3'"],
        actual: |s| s.node_id.to_string(),
        expected: "n3",
    },
    Case {
        name: "listen",
        forms: &["10.0.0.1:7601", "http://10.0.0.1:7601/", "10.0.0.1", " 10.0.0.1:7601\r"],
        actual: |s| s.listen.clone(),
        expected: "10.0.0.1:7601",
    },
    Case {
        name: "listen",
        forms: &["[::1]:5", "http://[::1]:5"],
        actual: |s| s.listen.clone(),
        expected: "[::1]:5",
    },
    Case {
        name: "listen",
        forms: &[":5", "0.0.0.0:5"],
        actual: |s| s.listen.clone(),
        expected: "0.0.0.0:5",
    },
    Case {
        name: "advertise",
        forms: &["a", "a:7601", "'a:7601'", "http://a:7601"],
        actual: |s| s.advertise.clone().unwrap_or_default(),
        expected: "a:7601",
    },
    Case {
        name: "http",
        forms: &[":9090", "0.0.0.0:9090", "http://0.0.0.0:9090"],
        actual: |s| s.http.clone().unwrap_or_default(),
        expected: "0.0.0.0:9090",
    },
    Case {
        name: "members",
        forms: &[
            "1=a:7601,2=b:7601",
            "1=a, 2=b,",
            "n2=http://b:7601,n1=http://a:7601",
            "1 = a:7601 2 = b:7601",
        ],
        actual: |s| format!("{:?}", s.members),
        expected: "[(NodeId(1), \"a:7601\"), (NodeId(2), \"b:7601\")]",
    },
    Case {
        name: "join",
        forms: &["a:1,b:1", "a:1, b:1", "a:1 b:1,", "'a:1,b:1'", "http://a:1,http://b:1"],
        actual: |s| s.join.join(" "),
        expected: "a:1 b:1",
    },
    Case {
        name: "partitions",
        forms: &["8", " 8 ", "'8'"],
        actual: |s| format!("{:?}", s.partitioning),
        expected: "Some(Even(8))",
    },
    Case {
        name: "boundaries",
        forms: &["g,p", "g,p,", "'g,p'"],
        actual: |s| format!("{:?}", s.partitioning),
        expected: "Some(At([b\"g\", b\"p\"]))",
    },
    Case {
        name: "replicas",
        forms: &["5", "'5'"],
        actual: |s| s.replicas.unwrap_or_default().to_string(),
        expected: "5",
    },
    Case {
        name: "dead_after",
        forms: &["90", "90s", "1m30s", "1.5m", "1min 30s"],
        actual: |s| format!("{:?}", s.dead_after),
        expected: "90s",
    },
    Case {
        name: "heartbeat",
        forms: &["300ms", "0.3s", "0.3", "'300ms'"],
        actual: |s| s.raft.heartbeat_ms.to_string(),
        expected: "300",
    },
    Case {
        name: "retention",
        forms: &["7200", "2h", "120m", "'2h'"],
        actual: |s| format!("{:?}", s.retention),
        expected: "7200s",
    },
    Case {
        name: "snapshot_rate",
        forms: &["16777216", "16MiB", "16M", "16mb", "16MiB/s"],
        actual: |s| s.snapshot_rate.unwrap_or_default().to_string(),
        expected: "16777216",
    },
    Case {
        name: "disk_reserve",
        forms: &["1073741824", "1GiB", "1G", "1gb", "1024 MB"],
        actual: |s| s.disk_reserve.unwrap_or_default().to_string(),
        expected: "1073741824",
    },
    Case {
        name: "memory",
        forms: &["536870912", "512MiB", "512Mi", "512m", "0.5G"],
        actual: |s| s.memory.as_ref().map_or(0, |budget| budget.bytes).to_string(),
        expected: "536870912",
    },
    Case {
        name: "cache_size",
        forms: &["1GiB", "1g"],
        actual: |s| format!("{:?}", s.cache_size),
        expected: "Some(1073741824)",
    },
    Case {
        name: "background_jobs",
        forms: &["4", "'4'"],
        actual: |s| format!("{:?}", s.background_jobs),
        expected: "Some(4)",
    },
    Case {
        name: "level_max",
        forms: &["19", " 19 ", "'19'"],
        actual: |s| s.level_max.unwrap_or_default().to_string(),
        expected: "19",
    },
    Case {
        name: "slow_call",
        forms: &["2", "2s", "2000ms"],
        actual: |s| format!("{:?}", s.diagnostics.slow_call),
        expected: "Some(2s)",
    },
    Case {
        name: "slow_call",
        forms: &["off", "'OFF'"],
        actual: |s| (s.diagnostics.slow_call == Some(Duration::MAX)).to_string(),
        expected: "true",
    },
    Case {
        name: "check_period",
        forms: &["86400", "1d", "24h"],
        actual: |s| format!("{:?}", s.diagnostics.check_period),
        expected: "Some(86400s)",
    },
    Case {
        name: "check_period",
        forms: &["off", "'OFF'"],
        actual: |s| (s.diagnostics.check_period == Some(Duration::MAX)).to_string(),
        expected: "true",
    },
    Case {
        name: "otlp",
        forms: &["otel", "otel:4317", "http://otel:4317/", "'http://otel'"],
        actual: |s| {
            s.diagnostics.export.clone().and_then(|export| export.collector).unwrap_or_default()
        },
        expected: "otel:4317",
    },
    Case {
        name: "trace_ratio",
        forms: &["1", "1.0", "'1'"],
        actual: |s| format!("{:?}", s.diagnostics.trace_ratio),
        expected: "Some(1.0)",
    },
    Case {
        name: "trace_ratio",
        forms: &["0", " 0.0 "],
        actual: |s| format!("{:?}", s.diagnostics.trace_ratio),
        expected: "Some(0.0)",
    },
    Case { name: "zone", forms: &["rack 1"], actual: |s| s.zone.clone(), expected: "rack 1" },
    Case {
        name: "leader_zone",
        forms: &["rack 1"],
        actual: |s| s.leader_zone.clone(),
        expected: "rack 1",
    },
    Case {
        name: "spread_leaders",
        forms: &["true", "1"],
        actual: |s| s.spread_leaders.to_string(),
        expected: "true",
    },
    Case {
        name: "cluster_name",
        forms: &["prod"],
        actual: |s| s.cluster_name.clone(),
        expected: "prod",
    },
];

/// Builds the arguments that clap would produce for one flag.
fn flag(name: &str, value: &str) -> ServerArgs {
    ServerArgs::default().with("data", "d").with(name, value)
}

#[test]
fn every_setting_is_taken_in_every_form_from_every_source() {
    for Case { name, forms, actual, expected } in CASES {
        for form in *forms {
            let settings = merge(flag(name, form), "")
                .unwrap_or_else(|failure| panic!("{name} {form}: {failure}"));
            assert_eq!(actual(&settings), *expected, "--{name} {form}");
            let text = toml::Value::from(*form);
            let dashes = name.replace('_', "-");
            let bare =
                if form.parse::<u64>().is_ok() { (*form).to_owned() } else { text.to_string() };
            for line in [
                format!("{name} = {text}"),
                format!("{dashes} = {text}"),
                format!("{name} = {bare}"),
            ] {
                let settings = merge(flag("zone", ""), &line)
                    .unwrap_or_else(|failure| panic!("{line}: {failure}"));
                assert_eq!(actual(&settings), *expected, "{line}");
            }
        }
        // An empty value, which is how an absent optional setting is passed, counts as unset.
        let none = merge(flag("zone", ""), "").expect("merges");
        for empty in ["", " ", "\"\""] {
            let settings = merge(flag(name, empty), "")
                .unwrap_or_else(|failure| panic!("{name} {empty:?}: {failure}"));
            assert_eq!(actual(&settings), actual(&none), "--{name} {empty:?}");
            let line = format!("{name} = {}", toml::Value::from(empty));
            assert_eq!(merge(flag("zone", ""), &line).expect("merges"), none, "{line}");
        }
    }
}

#[test]
fn a_node_is_known_by_the_address_at_which_others_reach_it() {
    for (text, address) in [
        ("", "a:1"),
        ("members = \"1=b:2,2=c:3\"\nnode_id = 1", "b:2"),
        ("members = \"1=b:2,2=a:1\"", "a:1"),
        ("members = \"1=b:2\"\nadvertise = \"d:4\"", "d:4"),
    ] {
        assert_eq!(merge(flag("listen", "https://a:1"), text).expect(text).address(), address);
    }
}

#[test]
fn the_heartbeat_scales_all_raft_timers() {
    let timers = |heartbeat: &str| merge(flag("heartbeat", heartbeat), "").expect("merges").raft;
    assert_eq!([timers(""), timers("100ms")], [RaftOptions::default(), RaftOptions::default()]);
    let longest = RaftOptions {
        heartbeat_ms: 300,
        election_min_ms: 1050,
        election_max_ms: 1800,
        rest_after_ms: 15_000,
    };
    assert_eq!(timers("300ms"), longest);
    for heartbeat_ms in 100..=300 {
        let raft = timers(&format!("{heartbeat_ms}ms"));
        assert_eq!(raft.heartbeat_ms, heartbeat_ms);
        raft.check().expect("the timers are consistent");
    }
}

#[test]
fn a_longer_heartbeat_needs_a_longer_rules_max_age() {
    let failure = merge(flag("heartbeat", "300ms"), "rules_max_age = 14").expect_err("too short");
    assert!(failure.message.contains("with a heartbeat of 300 ms, give at least 15s"), "{failure}");
    let settings = merge(flag("heartbeat", "300ms"), "rules_max_age = 15").expect("merges");
    assert_eq!(settings.rules_max_age, Some(Duration::from_secs(15)));
}

#[test]
fn lists_of_the_file_may_be_lists_of_toml() {
    let text = "members = [\"2=b:1\", \"1=a:1\"]\nboundaries = [\"a,b\", \"c d\"]";
    let settings = merge(flag("zone", ""), text).expect("merges");
    assert_eq!(settings.members, [(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:1".to_owned())]);
    assert_eq!(
        settings.partitioning,
        Some(InitialPartitioning::At(vec![Bytes::from_static(b"a,b"), Bytes::from_static(b"c d")])),
        "keys are text"
    );
    let table = merge(flag("zone", ""), "[members]\n1 = \"a:1\"\n2 = \"b:1\"").expect("merges");
    assert_eq!(table.members, settings.members);
}

#[test]
fn of_what_excludes_each_other_the_nearer_source_wins_as_a_whole() {
    let at =
        |key: &'static str| Some(InitialPartitioning::At(vec![Bytes::from_static(key.as_bytes())]));
    assert_eq!(
        merge(flag("partitions", "4"), "boundaries = [\"m\"]").expect("merges").partitioning,
        Some(InitialPartitioning::Even(4))
    );
    assert_eq!(
        merge(flag("boundaries", "m"), "partitions = 4").expect("merges").partitioning,
        at("m")
    );
    let settings = merge(flag("join", "a:1"), "members = \"1=b:1\"").expect("merges");
    assert_eq!((settings.join.len(), settings.members.len()), (1, 0));
    let both = ServerArgs {
        from_environment: vec!["join".to_owned()],
        ..flag("members", "1=b:1").with("join", "a:1")
    };
    assert_eq!(merge(both, "").expect("typed over the environment").join, Vec::<String>::new());
    for (args, text, words) in [
        (
            flag("zone", ""),
            "partitions = 2\nboundaries = [\"m\"]",
            ["partitions in node.toml", "boundaries in node.toml"],
        ),
        (flag("members", "1=b:1").with("join", "a:1"), "", ["--members", "--join"]),
        (flag("node_id", "4").with("join", "a:1"), "", ["--node-id", "leave it out"]),
    ] {
        let failure = merge(args, text).expect_err(words[0]);
        assert!(
            words.iter().all(|word| failure.message.contains(word)) && failure.exit as u8 == 2,
            "{failure}"
        );
    }
}

#[test]
fn mistakes_are_named_with_their_source_and_their_value() {
    let environment = ServerArgs {
        from_environment: vec!["dead_after".to_owned()],
        ..flag("dead_after", "soon")
    };
    let failure = merge(environment, "").expect_err("no time");
    assert!(
        failure.message.starts_with("the variable KONTIKI_DEAD_AFTER is `soon`: give a number"),
        "{failure}"
    );

    let failure = merge(flag("dead_after", "soon"), "").expect_err("no time");
    assert!(failure.message.starts_with("--dead-after is `soon`: "), "{failure}");
    let failure = merge(ServerArgs::default(), "").expect_err("no directory");
    assert!(failure.message.contains("no data directory"), "{failure}");

    for (text, word) in [
        ("members = [\"1\"]", "ID=HOST:PORT"),
        ("members = [\"0=a:1\"]", "ID=HOST:PORT"),
        ("node_id = \"first\"", "a node is a number"),
        ("dead_after = \"soon\"", "such as 500ms"),
        ("heartbeat = \"99ms\"", "from 100ms to 300ms"),
        ("heartbeat = \"301ms\"", "from 100ms to 300ms"),
        ("heartbeat = 200", "with its unit"),
        ("retention = \"long\"", "such as 500ms"),
        ("retention = 168", "168s, 168m, 168h or 168d"),
        ("etcd_compact_after = 720", "add the unit"),
        ("snapshot_rate = \"fast\"", "KiB, MiB"),
        ("disk_reserve = \"some\"", "KiB, MiB"),
        ("memory = 512", "give at least 128MiB"),
        ("cache_size = 0", "give at least 1MiB"),
        ("background_jobs = 1", "from 2 to 64"),
        ("level_max = 18", "give a level from 19 to"),
        ("level_max = 300", "give a level from 19 to"),
        ("listen = \"ftp://a:1\"", "ftp"),
        ("boundaries = \"g, p\"", "give g,p"),
        ("log_format = \"xml\"", "text or json"),
        ("slow_call = 0", "above 0, or off"),
        ("check_period = 0", "at least 1s, such as 7d, or off"),
        ("check_period = \"weekly\"", "at least 1s, such as 7d, or off"),
        ("otlp = \"https://otel:4317\"", "without TLS"),
        ("otlp = \"http://otel:4318/v1/traces\"", "OTLP/gRPC"),
        ("trace_ratio = 1.5", "from 0 to 1"),
        ("trace_ratio = -0.1", "from 0 to 1"),
        ("trace_ratio = nan", "from 0 to 1"),
    ] {
        let failure = merge(flag("zone", ""), text).expect_err(text);
        let name = text.split(' ').next().expect("a name");
        assert!(
            failure.message.contains(&format!("{name} in node.toml is `"))
                && failure.message.contains(word),
            "{text}: {failure}"
        );
        assert_eq!(failure.exit as u8, 2);
    }
}

#[test]
fn names_keep_their_quotes_and_it_is_said() {
    let settings = merge(flag("cluster_name", "\"prod\""), "").expect("merges");
    assert_eq!(settings.cluster_name, "\"prod\"");
    assert!(
        settings.doubts[0].contains("the quotes are a part of the name"),
        "{:?}",
        settings.doubts
    );
    assert_eq!(
        merge(flag("cluster_name", "it's"), "").expect("merges").doubts,
        Vec::<String>::new()
    );
}

#[test]
fn a_file_is_read_from_where_it_lies_in_every_form_and_its_mistakes_name_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("node.toml");
    let load = |bytes: &[u8]| {
        std::fs::write(&path, bytes).expect("writes");
        ServerSettings::load(ServerArgs::default().with("config", &path), Encoding::Text)
    };

    let text = "data = \"here\"\r\n\
                node-id = 2\r\n\
                log = \"debug\"\r\n\
                log_format = \"JSON\"";
    let marked = format!("\u{feff}{text}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), marked.as_bytes(), &utf16] {
        let settings = load(bytes).expect("loads");
        assert_eq!((settings.data, settings.node_id), (folder.path().join("here"), NodeId(2)));
        assert_eq!(
            (settings.log.as_deref(), settings.log_format),
            (Some("debug"), Some(LogFormat::Json))
        );
    }

    for (text, word) in [
        ("data = [\"a\"]", "one value"),
        ("dataa = \"x\"", "dataa"),
        ("data = x", "settings are TOML"),
        ("data = x\r\n", "| data = x\n"),
        ("data = \"x\"\nnode_id = 1\nnode-id = 1", "duplicate"),
        ("", "no data directory"),
        ("log = \"info\"\ndata =\u{a0}\"x\"", "a no-break space (U+00A0)"),
        ("data = \u{201c}x\u{201d}", "a typographic quote (U+201C)"),
        ("data = \"x\"\nmemory = \"1GiB\u{200b}\"", "an invisible character (U+200B)"),
        ("data = \"x\"\notlp = http://anna:hunter2@otel", "line 2, which seems to hold"),
        ("data = \"x\"\notlp = \"http://anna:hunter2@otel\"", "is not shown"),
        ("data = \"x\"\njoin = \"anna:hunter2,x@db\"", "is not shown"),
    ] {
        let failure = load(text.as_bytes()).expect_err(text);
        assert!(!failure.message.contains("hunter2"), "{failure}");
        assert!(failure.message.contains(word), "{text}: {failure}");
        assert!(failure.message.contains("node.toml") || text.is_empty(), "{failure}");
    }
    assert!(load(b"data = \"\xe5\"").expect_err("Latin-1").message.contains("line 1 is not UTF-8"));

    std::fs::remove_file(&path).expect("removes");
    let gone = ServerArgs::default().with("config", &path);
    assert!(
        ServerSettings::load(gone, Encoding::Text).expect_err("gone").message.contains("node.toml")
    );
}
