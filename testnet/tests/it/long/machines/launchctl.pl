#!/usr/bin/perl
# A stand-in for launchctl and launchd, which runs the jobs of real plists on Linux.
# Where versions of macOS differ, it takes the behaviour that is harder on its caller.
# Source: launchd.plist(5), launchctl(1).
use strict;
use warnings;
use POSIX qw(setsid);

my $JOBS = '/run/launchd';
my $START_DELAY = 3;
my %KEYS = map { $_ => 1 }
    qw(Label ProgramArguments EnvironmentVariables UserName KeepAlive ExitTimeOut ProcessType StandardErrorPath);

sub fail { my ($code, $text) = @_; print STDERR "$text\n"; exit $code }
sub pause { select undef, undef, undef, 0.05 }
sub slurp { open my $file, '<', $_[0] or return ''; local $/; return <$file> // '' }

sub save {
    my ($path, $text) = @_;
    open my $file, '>', "$path.new" or die "$path: $!";
    print $file $text;
    close $file;
    rename "$path.new", $path or die "$path: $!";
}

# Takes one value from the start of $_.
sub value {
    return $1 =~ s/&lt;/</gr =~ s/&amp;/&/gr if s{^\s*<string>((?:[^<&]|&lt;|&amp;)*)</string>}{};
    return $1 if s{^\s*<integer>(\d+)</integer>}{};
    return $1 eq 'true' if s{^\s*<(true|false)/>}{};
    my @items;
    if (s{^\s*<array>}{}) {
        push @items, scalar value() until s{^\s*</array>}{};
        return \@items;
    }
    s{^\s*<dict>}{} or die "no value at: $_";
    until (s{^\s*</dict>}{}) {
        s{^\s*<key>(\w+)</key>}{} or die "no key at: $_";
        my $key = $1;
        push @items, $key, scalar value();
    }
    return {@items};
}

sub parse {
    local $_ = shift;
    # XML allows no two hyphens in a comment.
    s/<!--(?:(?!--).)*-->//gs;
    s{^<\?xml [^>]*>\s*<plist version="1.0">}{} or die 'no plist';
    my $job = value();
    m{^\s*</plist>\s*$} or die "no end at: $_";
    $KEYS{$_} or die "unknown key $_" for keys %$job;
    ($job->{ProcessType} // 'Standard') =~ /^(Background|Standard|Adaptive|Interactive)$/ or die 'unknown ProcessType';
    return $job;
}

# As launchd, this opens the log as the job's user, and only once.
sub become {
    my ($job) = @_;
    my ($user, undef, $uid, $gid, undef, undef, undef, $home) = getpwnam($job->{UserName} // 'root') or die 'no user';
    $SIG{$_} = 'DEFAULT' for qw(HUP TERM ALRM);
    setsid;
    $) = "$gid $gid";
    POSIX::setgid($gid) && POSIX::setuid($uid) or die "become $user: $!";
    chdir '/';
    umask 022;
    open STDERR, '>>', $job->{StandardErrorPath} // '/dev/null' or exit 78;
    %ENV = (PATH => '/usr/bin:/bin:/usr/sbin:/sbin', HOME => $home, USER => $user, %{ $job->{EnvironmentVariables} // {} });
    exec 'prlimit', '--nofile=256:', @{ $job->{ProgramArguments} };
}

# SIGTERM unloads the job, and SIGHUP restarts it.
sub supervise {
    my ($job, $dir) = @_;
    my ($pid, $is_unloading);
    my $stop = sub { return unless $pid; kill TERM => $pid; alarm($job->{ExitTimeOut} // 5) };
    $SIG{HUP} = $stop;
    $SIG{TERM} = sub { $is_unloading = 1; $stop->() };
    $SIG{ALRM} = sub { kill KILL => $pid if $pid };
    save("$dir/supervisor", $$);
    # launchd starts a job after `bootstrap` has returned, and macOS first checks a new program.
    sleep $START_DELAY;
    until ($is_unloading) {
        $pid = fork // die "fork: $!";
        become($job) unless $pid;
        save("$dir/pid", $pid);
        $stop->() if $is_unloading;
        waitpid $pid, 0;
        kill KILL => -$pid;
        undef $pid;
        alarm 0;
        # The job stays loaded for a while.
        sleep 1;
    }
    system 'rm', '-r', $dir;
    exit;
}

sub bootstrap {
    my ($file) = @_;
    my $refusal = 'Bootstrap failed: 5: Input/output error';
    my (undef, undef, $mode, undef, $owner) = stat $file or fail(5, $refusal);
    fail(5, $refusal) if $owner != 0 || $mode & 022;
    my $job = eval { parse(slurp($file)) } or fail(5, "$refusal: $@");
    my $dir = "$JOBS/$job->{Label}";
    mkdir $JOBS;
    mkdir $dir or fail(5, $refusal);
    save("$dir/plist", slurp($file));
    # Nothing else would start the job.
    $job->{KeepAlive} or die 'no KeepAlive';
    unless (fork // die "fork: $!") {
        setsid;
        open STDIN, '<', '/dev/null';
        open STDOUT, '>', '/dev/null';
        open STDERR, '>', '/dev/null';
        supervise($job, $dir);
    }
    pause until -e "$dir/supervisor";
}

sub loaded {
    my ($label, $code) = @_;
    -d "$JOBS/$label" or fail($code, "Could not find service \"$label\" in domain for system");
    return "$JOBS/$label";
}

my $line = "@ARGV";
if ($line =~ m{^bootstrap system (/\S+)$}) {
    bootstrap("$1");
} elsif ($line =~ m{^bootout system/(\S+)$}) {
    kill TERM => slurp(loaded("$1", 3) . '/supervisor');
    fail(36, 'Boot-out failed: 36: Operation now in progress');
} elsif ($line =~ m{^kickstart system/(\S+)$}) {
    loaded("$1", 113);
} elsif ($line =~ m{^kickstart -k system/(\S+)$}) {
    my $dir = loaded("$1", 113);
    pause until -e "$dir/pid";
    my $old = slurp("$dir/pid");
    kill HUP => slurp("$dir/supervisor");
    pause while slurp("$dir/pid") eq $old;
} elsif ($line =~ m{^print system/(\S+)$}) {
    my $label = $1;
    my $dir = loaded($label, 113);
    my $type = slurp("$dir/plist") =~ m{>Interactive<} ? 'interactive (4)' : 'daemon (3)';
    my $pid = slurp("$dir/pid");
    my $state = $pid ? "running\n\tpid = $pid" : 'spawn scheduled';
    print "system/$label = {\n\tstate = $state\n\tspawn type = $type\n}\n";
} elsif ($line =~ m{^-o etime= -p (\d+)$}) {
    # The machine has no ps, so this script has that name too.
    my $started = (split ' ', slurp("/proc/$1/stat"))[21] // exit 1;
    # Apple's ps subtracts whole seconds.
    my $age = int((split ' ', slurp('/proc/uptime'))[0]) - int($started / 100);
    printf "%02d:%02d\n", $age / 60, $age % 60;
} else {
    fail(64, "the stand-in does not know: launchctl $line");
}
