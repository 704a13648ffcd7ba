# Advances the clock with adjtimex(ADJ_SETOFFSET), which is atomic: no delay can make it a backward step.
# Arguments, in microseconds: the host's time when the request was sent, and the minimum step. The minimum makes up
# for the time that this program takes to start. It is dropped from a stale request, which may have been repeated.
my ($target, $minimum) = @ARGV;
$^O eq 'linux' && length(pack 'l!', 0) == 8 or die "not a 64-bit Linux\n";
my ($GETTIMEOFDAY, $ADJTIMEX, $ADJ_SETOFFSET) = (96, 159, 0x100);
my $now = pack 'x16';
syscall($GETTIMEOFDAY, $now, 0) == 0 or die "gettimeofday: $!\n";
my ($seconds, $microseconds) = unpack 'q2', $now;
my $step = $target - $seconds * 1_000_000 - $microseconds;
exit if $step < -5_000_000;
$step = $minimum if $step < $minimum;
my $request = pack 'L @72 q2 @208', $ADJ_SETOFFSET, int($step / 1_000_000), $step % 1_000_000;
syscall($ADJTIMEX, $request) >= 0 or die "adjtimex: $!\n";
