# Each definition begins a line, and is compiled when a filter uses it. Helpers begin with an underscore.

# Control.
def error(message): message | error;
def select(condition): if condition then . else empty end;
def range(bound): range(0; bound);
def recurse: recurse(.[]?);
def recurse(next; condition): recurse(next | if condition then . else empty end);
def first(results): limit(1; results);
def last(results): reduce results as $result ([]; [$result]) | if . == [] then empty else _only end;
def skip($count; results):
  if $count < 0 then error("skip doesn't support negative count")
  elif $count == 0 then results
  else foreach results as $result ($count; . - 1; select(. < 0) | $result) end;
def nth($position; results):
  if $position >= 0 then limit(1; skip($position; results))
  else error("nth doesn't support negative indices") end;
def isempty(results): [limit(1; results)] == [];
def any(results; condition): [limit(1; select(results | condition))] != [];
def all(results; condition): [limit(1; select(results | condition | not))] == [];
def any(condition): any(.[]; condition);
def all(condition): all(.[]; condition);
def any: any(.);
def all: all(.);
def IN(candidates): . as $wanted | any(candidates; . == $wanted);
def IN(results; candidates): any(results == candidates; .);

# Types.
def _of_type(name): if type == name then . else empty end;
def nulls: _of_type("null");
def booleans: _of_type("boolean");
def numbers: _of_type("number");
def strings: _of_type("string");
def arrays: _of_type("array");
def objects: _of_type("object");
def values: if . == null then empty end;
def iterables: if . < [] then empty end;
def scalars: if . >= [] then empty end;
def finites: if isfinite | not then empty end;
def normals: if isnormal | not then empty end;

# Arrays and objects.
def first: .[0];
def last: .[-1];
def nth(position): .[position];
def map(change): [.[] | change];
def map_values(change): .[] |= change;
def with_entries(change): [to_entries[] | change] | from_entries;
def add(results): [results] | add;
def in(container): . as $name | container | has($name);
def inside(whole): . as $part | whole | contains($part);
def index(part): indices(part)[0];
def rindex(part): indices(part)[-1:][0];
def sort_by(key): _sort_by([.[] | [key]]);
def group_by(key): _group_by([.[] | [key]]);
def unique_by(key): [group_by(key)[][0]];
def min_by(key): _min_by([.[] | [key]]);
def max_by(key): _max_by([.[] | [key]]);
def transpose: . as $rows | [range([0, (.[] | length)] | max | . + 0) as $column | [$rows[][$column]]];
def combinations:
  def extend($rest): if ($rest | length) == 0 then . else . + ($rest[0][] | [.]) | extend($rest[1:]) end;
  . as $choices | [] | extend($choices);
def combinations(count): [range(count) as $_ | .] | combinations;
def walk(change):
  def visit: if type == "array" then [.[] | visit] elif type == "object" then .[] |= visit end | change;
  visit;
def INDEX(rows; key): [rows | {key: (key | tostring), value: .}] | from_entries;
def INDEX(key): INDEX(.[]; key);
def JOIN($table; rows; key): rows | [., $table[key]];
def JOIN($table; rows; key; combine): JOIN($table; rows; key) | combine;
def JOIN($table; key): [JOIN($table; .[]; key)];

# Paths and streams.
def del(places): delpaths([path(places)]);
def paths: path(.[]? | ..);
def paths(condition): path(.. | select(condition)) | if . == [] then empty end;
def pick(places):
  reduce (path(places) as $path | [$path, getpath($path)]) as [$path, $value] (null; setpath($path; $value));
def tostream: _stream[];
def fromstream(events):
  foreach events as $event ([];
    (if .[1] then null else .[0] end) as $partial
    | if ($event | length) != 2 then [$partial, ($event[0] | length) == 1]
      else $event[0] as $path | [($partial | setpath($path; $event[1])), $path == []] end;
    select(.[1])[0]);
def truncate_stream(events):
  . as $depth | null | events | select((.[0] | length) > $depth) | .[0] |= .[$depth:];

# Strings, regular expressions and dates.
def trimstr($affix): ltrimstr($affix) | rtrimstr($affix);
def test(pattern): _pattern(pattern) as [$pattern, $flags] | test($pattern; $flags);
def match(pattern; flags): _matches(pattern; flags)[];
def match(pattern): _pattern(pattern) as [$pattern, $flags] | match($pattern; $flags);
def capture(pattern; flags): _captures(pattern; flags)[];
def capture(pattern): _pattern(pattern) as [$pattern, $flags] | capture($pattern; $flags);
def scan($pattern; $flags): _scan($pattern; "g" + $flags)[];
def scan(pattern): scan(pattern; null);
def split($pattern; $flags): _gaps($pattern; $flags + "g");
def splits(pattern; flags): split(pattern; flags)[];
def splits(pattern): splits(pattern; null);
def sub($pattern; replacement; $flags):
  _pieces($pattern; $flags) as [$gaps, $captures] | _splice($gaps; [$captures[] | [replacement]])[];
def sub(pattern; replacement): sub(pattern; replacement; null);
def gsub(pattern; replacement; flags): sub(pattern; replacement; flags + "g");
def gsub(pattern; replacement): sub(pattern; replacement; "g");
def todate: strftime("%Y-%m-%dT%H:%M:%SZ");
def todateiso8601: todate;
def fromdateiso8601: fromdate;

# Extensions: names that jq doesn't have, and that stored pipelines may use.
def isboolean: type == "boolean";
def isnumber: type == "number";
def isstring: type == "string";
def isarray: type == "array";
def isobject: type == "object";
def pow10: exp10;
def scalbn(number; exponent): ldexp(number; exponent);
def error_empty: error;
def key_values: [to_entries[] | [.key, .value]];
def path_value(places): path(places) as $path | [$path, getpath($path)];
def min_by_or_empty(key): select(. != []) | min_by(key);
def max_by_or_empty(key): select(. != []) | max_by(key);
def totype(is_right; otherwise): if is_right | not then fromjson | if is_right | not then otherwise end end;
def escape_sh: split("'") | join("'\\''");
def escape_html: @html;
def unescape_html: @htmld;
def encode_uri: @uri;
def decode_uri: @urid;
def encode_base64: @base64;
def decode_base64: @base64d;
def _groups: [del(.captures), (.captures[] | select(.string) | del(.name | nulls))];
def matches(pattern; flags): [match(pattern; flags) | _groups];
def split_(pattern; flags): _gaps(pattern; flags);
def split_matches($pattern; $flags):
  [_gaps($pattern; $flags), matches($pattern; $flags)] | [transpose[][] | values];
def scan_(pattern; flags): _scan(pattern; flags)[];
def capture_of_match: [.[] | select(.name) | {name, value: .string}] | from_entries;
