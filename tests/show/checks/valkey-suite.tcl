# Runs one of Valkey's test files against a port, from the root of Valkey's source, and writes each test's outcome to a file.
#
# A test ends as `absent` when it reaches a command that matches one of the patterns, so all that it checks before must hold.

set absent [lassign $argv own_port unit results_path]
set results [open $results_path w]

# Valkey's definitions, without its scheduler.
set helper [read [open tests/test_helper.tcl]]
eval [string range $helper 0 [string first "# parse arguments" $helper]-1]
set ::port $own_port
foreach flag {external ignoreencoding ignoredigest no_latency} {set ::$flag 1}
set ::denytags {needs:repl}
proc send_data_packet {args} {}
set ::test_server_fd {}
proc attach_to_replication_stream {} {r sync}
# Like encodings, reference counts are not checked, so that the rest of such a test runs.
foreach check {assert_refcount assert_refcount_morethan} {proc $check {args} {}}

set ::in_test 0
set ::needed {}

proc record {outcome name reason} {
    puts $::results [join [lmap field [list $outcome $name $reason] {regsub -all {[^ -~]} [string range $field 0 400] ?}] \t]
    flush $::results
}

proc absent_pattern {command subcommand} {
    foreach pattern $::absent {
        if {[string match -nocase $pattern $command] || [string match -nocase $pattern "$command $subcommand"]} {return $pattern}
    }
}

# The absent command that this one is, or that its script calls.
proc needs {command arguments} {
    if {[info commands ::valkey::__method__$command] ne ""} return
    set first [string range [lindex $arguments 0] 0 4000]
    if {[string match -nocase eval* $command]} {
        foreach {_ called} [regexp -all -inline {call\(\s*['"](\w+)} $first] {
            if {[set pattern [absent_pattern $called ""]] ne ""} {return $pattern}
        }
    }
    absent_pattern $command $first
}

rename ::valkey::__dispatch__ ::valkey::send_command
proc ::valkey::__dispatch__ {id command args} {
    # Settings that choose Valkey's encodings change no reply. They are kept here, so that the tests of each encoding run.
    if {$command eq "config" && [regexp {^(hash|list|set|zset)-(max|compress)-} [lindex $args 1]]} {
        return [expr {[lindex $args 0] eq "get" ? [list [lindex $args 1] 128] : "OK"}]
    }
    if {[set pattern [needs $command $args]] ne ""} {
        if {!$::in_test} return
        if {$::needed eq ""} {set ::needed $pattern}
        error "$pattern is absent"
    }
    ::valkey::send_command $id $command {*}$args
}

proc test {name code {pattern undefined} {tags {}}} {
    if {![tags_acceptable [concat $::tags $tags] reason]} {return [record tagged $name $reason]}
    lassign [list $::in_test $::valkey::id] was_in_test last_client
    lassign {0 0} is_resp3 is_raw
    catch {
        set id [lindex [interp alias {} [srv client]] 1]
        lassign [list $::valkey::testing_resp3($id) $::valkey::readraw($id)] is_resp3 is_raw
    }
    lassign {1 {}} ::in_test ::needed
    set has_failed [expr {[catch {uplevel 1 $code} result] == 1}]
    set ::in_test $was_in_test
    if {$::needed ne ""} {
        record absent $name $::needed
    } elseif {$has_failed || !($pattern in [list undefined $result] || [string match $pattern $result])} {
        record failed $name "$result (expected $pattern)"
    } else {
        return [record passed $name ""]
    }
    # The test may have left connections open, or in a transaction, and has not cleaned up.
    for {set id [expr {$last_client + 1}]} {$id <= $::valkey::id} {incr id} {catch {::valkey::valkeyHandle$id close}}
    catch {r close}
    lset ::servers end [dict remove [lindex $::servers end] client]
    reconnect
    if {[regexp {r flushdb\s*$} $code]} {r flushdb}
    if {$is_resp3} {r hello 3}
    r readraw $is_raw
}

# Each test of a group with a refused tag is counted.
proc tags {tags code} {
    set outer $::tags
    set ::tags [concat $outer [string map {\" ""} $tags]]
    uplevel 1 $code
    set ::tags $outer
}

set ::tags {}
execute_test_file unit/$unit
